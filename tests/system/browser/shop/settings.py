from __future__ import annotations

from pathlib import Path

from raftdjango.settings import configure
from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES
from tests.system.workloads import lazy_applier

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    __package__,
]
MIGRATION_MODULES = dict.fromkeys(["auth", "contenttypes", "sessions"])
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    f"{__package__}.views.record_activity",
]
ROOT_URLCONF = f"{__package__}.views"

configure(globals())

lazy_applier.install(Path(DATABASES["default"]["NAME"]).parent)
