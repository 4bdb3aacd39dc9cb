"""The project.  Django imports the Celery app here, so that shared tasks use it."""

from mysite.celery import app as celery_app

__all__ = ["celery_app"]
