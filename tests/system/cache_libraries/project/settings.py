"""The settings from the cache guide. If `REDIS_URL` is set, the site uses django-redis instead."""

import os
from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES, INSTALLED_APPS, MIDDLEWARE, MIGRATION_MODULES

_machine = Path(DATABASES["default"]["NAME"]).parent

INSTALLED_APPS += [
    "allauth",
    "allauth.account",
    "cachalot",
    "constance",
    "sorl.thumbnail",
    "waffle",
]
MIGRATION_MODULES |= dict.fromkeys(["account", "constance", "thumbnail", "waffle"])
MIDDLEWARE += [
    f"{__package__}.urls.read_locally_on_request",
    f"{__package__}.urls.read_switch_before_posts",
    "allauth.account.middleware.AccountMiddleware",
    "raftdjango.middleware.ClusterErrorMiddleware",
]
ROOT_URLCONF = f"{__package__}.urls"
SCRIPTS = f"{__package__}.scripts"
MEDIA_ROOT = _machine.parent / "media"
SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}

DATABASES["cache"] = {**DATABASES["default"], "NAME": _machine / "cache.sqlite3"}
_cache = {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "cache", "TIMEOUT": 3600}
if "REDIS_URL" in os.environ:
    _cache |= {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": os.environ["REDIS_URL"]}
CACHES = {
    "default": _cache,
    "fill_only": {**_cache, "OPTIONS": {"FILL_ONLY": True}},
}

ACCOUNT_RATE_LIMITS = {"login": "3/h/ip", "login_failed": None}
ALLAUTH_TRUSTED_PROXY_COUNT = 1
CACHALOT_ADDITIONAL_SUPPORTED_DATABASES = {"raftdjango.backends.sqlite3"}
CACHALOT_DATABASES = ["default"]
# The other libraries' tables are excluded so that each library is tested separately.
CACHALOT_UNCACHABLE_APPS = ["constance", "sessions", "thumbnail", "waffle"]
CONSTANCE_BACKEND = "constance.backends.database.DatabaseBackend"
CONSTANCE_CONFIG = {"PRICE": (0, "The price")}
SILENCED_SYSTEM_CHECKS = ["cachalot.W001"]
CONSTANCE_DATABASE_CACHE_BACKEND = "default"

if "IGNORE_ADVICE" not in os.environ:
    CACHALOT_CACHE = "fill_only"
    CACHALOT_UNCACHABLE_APPS += ["raftdjango"]
    CONSTANCE_DATABASE_CACHE_BACKEND = "fill_only"
    WAFFLE_CACHE_NAME = "fill_only"
