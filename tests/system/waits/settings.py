"""The cluster tests' settings, with the features that `init` enables."""

from __future__ import annotations

import json
import os

from raftdjango.settings import configure
from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import INSTALLED_APPS, MIGRATION_MODULES

INSTALLED_APPS = [
    *INSTALLED_APPS,
    "django.contrib.staticfiles",
    "tests.support.shop",
    "tests.system.waits",
]
MIGRATION_MODULES |= {"django_celery_beat": None, "django_celery_results": None}
ROOT_URLCONF = "tests.system.waits.views"
SCRIPTS = "tests.system.waits.scripts"
configure(globals(), cache=True, uploads=True, celery=True, channels=True)
globals().update(json.loads(os.environ["CELERY_SETTINGS"]))
