"""The project's settings."""

import os
from pathlib import Path

SECRET_KEY = "only for this example"
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.views"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(__file__).parents[1] / "db.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

CELERY_BROKER_URL = "redis://localhost"
DEV_CLUSTER = "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"
CELERY_COORD_URL = os.environ.get("COORD_URL", DEV_CLUSTER)
CELERY_COORD_NAMESPACE = "mysite"
CELERY_BEAT_SCHEDULER = "coord"
CELERY_BEAT_SCHEDULE = {"report": {"task": "shop.tasks.report", "schedule": 5}}
