"""The project's Celery application, set up as described in Celery's documentation."""

from __future__ import annotations

from celery import Celery

app = Celery("demo_site")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
