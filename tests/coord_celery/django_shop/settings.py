"""The project's settings."""

import os

SECRET_KEY = "of a test"
USE_TZ = True
INSTALLED_APPS = ["django_celery_results", "tests.coord_celery.django_shop"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{os.environ['SHOP_DIRECTORY']}/db", "OPTIONS": {"timeout": 60}}
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

CELERY_BROKER_URL = os.environ["SHOP_BROKER"]
CELERY_RESULT_BACKEND = "django-db"
CELERY_TASK_DEFAULT_QUEUE = os.environ["SHOP_QUEUE"]
CELERY_COORD_URL = os.environ["SHOP_COORD_URL"]
CELERY_COORD_NAMESPACE = os.environ["SHOP_NAMESPACE"]
