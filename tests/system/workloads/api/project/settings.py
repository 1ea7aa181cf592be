"""The settings that `init` would write, with a cache, uploads and a second database of models."""

from __future__ import annotations

from pathlib import Path

from raftdjango.settings import configure
from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES
from tests.system.workloads import lazy_applier, slow_syncs

_machine = Path(DATABASES["default"]["NAME"]).parent

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "rest_framework",
    "rest_framework.authtoken",
    __package__,
]
MIGRATION_MODULES = dict.fromkeys(["auth", "authtoken", "contenttypes", "sessions"])
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
ROOT_URLCONF = f"{__package__}.urls"
DATABASES["orders"] = DATABASES["default"] | {"NAME": _machine / "orders.sqlite3"}
DATABASE_ROUTERS = [f"{__package__}.routers.OrdersRouter"]
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
    "loggers": {"django.request": {"level": "ERROR"}},
}

configure(globals(), cache=True, uploads=True)
STORAGES["default"]["OPTIONS"] = {"allow_overwrite": True}  # noqa: F405

slow_syncs.install(_machine)
lazy_applier.install(_machine)
