"""The cluster tests' settings with Celery. The environment names the broker."""

from __future__ import annotations

import json
import os

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import INSTALLED_APPS, MIGRATION_MODULES

INSTALLED_APPS = [
    *INSTALLED_APPS,
    "django_celery_beat",
    "django_celery_results",
    "raftdjango.celery",
    "tests.support.shop",
]
MIGRATION_MODULES |= {"django_celery_beat": None, "django_celery_results": None}
SCRIPTS = "tests.support.shop.scripts"
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}
}
CELERY_TIMEZONE = "UTC"
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_REJECT_ON_WORKER_LOST = True
CELERY_RESULT_BACKEND = "raftdjango.celery.results.ResultBackend"
CELERY_BEAT_SCHEDULER = "raftdjango.celery.Scheduler"
CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = True
globals().update(json.loads(os.environ["CELERY_SETTINGS"]))
