"""A site with Celery and email alerts."""

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.staticfiles", "raftdjango.celery"]
CELERY_BROKER_URL = "raftdjango://"
ADMINS = ["olivia@shop.test"]
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
SCRIPTS = "tests.system.health.scripts"
