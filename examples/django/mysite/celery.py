"""The Celery app, as Celery's documentation sets it up."""

import os

from celery import Celery
from coord_celery import init_app

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")

app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
init_app(app)
