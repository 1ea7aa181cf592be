"""The project's settings.

They configure a node if `CLUSTER_NODE` is set, and stock SQLite otherwise.
"""

from __future__ import annotations

import json
import os

import oscar
from oscar.defaults import *  # noqa: F403

SECRET_KEY = "tests"
ALLOWED_HOSTS = ["127.0.0.1"]
USE_TZ = True
SITE_ID = 1
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "tests.system.sites.project.urls"
STATIC_URL = "/static/"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
INSTALLED_APPS = [
    "tests.system.sites.project",
    "wagtail.contrib.redirects",
    "wagtail.users",
    "wagtail.documents",
    "wagtail.images",
    "wagtail.search",
    "wagtail.admin",
    "wagtail",
    "modelcluster",
    "taggit",
    "mptt",
    *oscar.INSTALLED_APPS,
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "oscar.apps.basket.middleware.BasketMiddleware",
    "wagtail.contrib.redirects.middleware.RedirectMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "oscar.apps.search.context_processors.search_form",
                "oscar.apps.checkout.context_processors.checkout",
                "oscar.core.context_processors.metadata",
            ]
        },
    }
]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"named": {"format": "%(levelname)s %(name)s: %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "named"}},
    "loggers": {"oscar.thumbnail": {"level": "CRITICAL"}},  # The products have no pictures.
    "root": {"handlers": ["stderr"], "level": "WARNING"},
}

WAGTAIL_SITE_NAME = "Tests"
WAGTAILADMIN_BASE_URL = "http://127.0.0.1"
WAGTAIL_ENABLE_UPDATE_CHECK = False
HAYSTACK_CONNECTIONS = {"default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}}
HAYSTACK_SIGNAL_PROCESSOR = "haystack.signals.BaseSignalProcessor"
OSCAR_ALLOW_ANON_CHECKOUT = True
OSCAR_URL_SCHEMA = "http"

_mode = os.environ.get("SITES_TRANSACTION_MODE")
_database = {
    "ATOMIC_REQUESTS": bool(os.environ.get("SITES_ATOMIC_REQUESTS")),
    "OPTIONS": {"transaction_mode": _mode} if _mode else {},
}
if "CLUSTER_NODE" in os.environ:
    _node = json.loads(os.environ["CLUSTER_NODE"])
    _database |= {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _node["database"]}
    INSTALLED_APPS += ["rest_framework", "raftdjango"]
    RAFTDJANGO = _node["raftdjango"]
else:
    _database |= {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SITES_FILE"]}
DATABASES = {"default": _database}
if "CLUSTER_NODE" in os.environ:
    DATABASES["files"] = {"ENGINE": _database["ENGINE"], "NAME": f"{_node['database']}.files"}
    STORAGES = {
        "default": {"BACKEND": "raftdjango.storage.ReplicatedStorage"},
        "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
    }
MEDIA_URL = "/media/"
