"""Django settings shared by all nodes of the demo.

The `RAFTDJANGO_NODE_ID` environment variable determines which node a process belongs to. The
settings for replication are at the end.
"""

from __future__ import annotations

import os
from typing import Any

import django
from celery.schedules import crontab

from demo_site.layout import ARCHIVE_NAME, current_layout, demo_directory
from raftdjango.settings import configure
from raftdjango.shards import shard_databases

_layout = current_layout()
_node_id = os.environ.get("RAFTDJANGO_NODE_ID") or "n1"
_directory = demo_directory() / _node_id

# A hard-coded key is acceptable only because the demo listens on the loopback interface. All nodes
# must use the same key so that a session created on one node is valid on the others.
SECRET_KEY = "demo-only-never-use-this-key-for-anything-real"  # noqa: S105
DEBUG = bool(os.environ.get("DEMO_DEBUG"))
ALLOWED_HOSTS = ["127.0.0.1", "localhost", "[::1]", "testserver"]

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.humanize",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "rest_framework",
    "demo_site.booking",
    "demo_site.discovery",
]

DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": _directory / "db.sqlite3"}}
# The directories of the archive and the database may not exist yet. `manage.py demo` creates them.
SILENCED_SYSTEM_CHECKS = ["raftdjango.W005", "raftdjango.W021"]

MIDDLEWARE = [
    "demo_site.booking.middleware.public_pages",
    "django.middleware.security.SecurityMiddleware",
    "demo_site.booking.middleware.ClusterMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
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
                "demo_site.booking.machines.context_processor",
            ]
        },
    }
]
ROOT_URLCONF = "demo_site.urls"
WSGI_APPLICATION = "demo_site.wsgi.application"
STATIC_URL = "static/"
MEDIA_URL = "/files/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
TIME_ZONE = "UTC"
LOGIN_URL = "login"
LOGIN_REDIRECT_URL = "booking:events"
LOGOUT_REDIRECT_URL = "booking:events"
CSRF_FAILURE_VIEW = "demo_site.booking.views.csrf_failure"

# Each node runs a Celery scheduler and a Celery worker.
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_REJECT_ON_WORKER_LOST = True
CELERY_BEAT_SCHEDULE = {
    # This name is stored in the database, so changing it would create a second periodic task.
    "give unpaid seats back": {
        "task": "demo_site.booking.tasks.expire_unpaid",
        "schedule": crontab(),  # Every minute.
    },
    "recount seats": {"task": "demo_site.booking.tasks.recount_seats", "schedule": crontab()},
}
CELERY_TASK_IGNORE_RESULT = True
CELERY_WORKER_HIJACK_ROOT_LOGGER = False
CELERY_WORKER_REDIRECT_STDOUTS = False

# Emails are printed to the Celery worker's log instead of being sent. Django 6.1 replaces
# `EMAIL_BACKEND` with `MAILERS`.
_email_backend = "django.core.mail.backends.console.EmailBackend"
MAILERS = {"default": {"BACKEND": _email_backend}}
if django.VERSION < (6, 1):
    EMAIL_BACKEND = _email_backend

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"plain": {"format": "%(asctime)s %(levelname)s %(name)s: %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "plain"}},
    "root": {"handlers": ["console"], "level": "INFO"},
    "loggers": {
        "django": {"handlers": ["console"], "level": "INFO", "propagate": False},
    },
}

RAFTDJANGO = {
    "NODE_ID": _node_id,
    "NODES": {node_id: _layout.raft_url(node_id) for node_id in _layout.node_ids},
    "SECRET": "demo-only-what-nodes-sign-their-messages-with",
}
STORAGES: dict[str, Any]

# Set DEMO_ENGINE=django.db.backends.sqlite3 to run the booking site on plain SQLite for comparison.
if os.environ.get("DEMO_ENGINE") == "django.db.backends.sqlite3":
    INSTALLED_APPS += ["raftdjango", "raftdjango.celery", "django_celery_beat"]
    CELERY_BROKER_URL = "memory://"
else:
    # The measurements example distributes its data across two shards.
    INSTALLED_APPS += ["raftdjango.shards", "demo_site.measurements"]
    DATABASES |= shard_databases(2, _directory, apps=["measurements"])
    DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
    CELERY_BEAT_SCHEDULE["delete old points"] = {
        "task": "demo_site.measurements.tasks.delete_old_points",
        "schedule": crontab(minute="0"),  # Every hour.
    }

    # The admin's history page reads the archive. A real site keeps it in a bucket.
    RAFTDJANGO["ARCHIVE"] = str(demo_directory() / ARCHIVE_NAME)

    configure(globals(), uploads=True, celery=True)

    # The demo has its own error pages, and lets you browse a machine that you have killed.
    MIDDLEWARE.remove("raftdjango.middleware.ClusterErrorMiddleware")
    MIDDLEWARE.remove("raftdjango.middleware.ReadYourWritesMiddleware")

    INSTALLED_APPS += ["demo_site.uploads"]
    STORAGES["default"]["OPTIONS"]["size_max"] = 64 * 1024 * 1024  # noqa: F821
