"""The settings of all nodes of the demo. `RAFTDJANGO_NODE_ID` in the environment selects the node.

The settings and applications marked "replicated" are all that this project needs for replication.
"""

from __future__ import annotations

import os

import django
from celery.schedules import crontab

from demo_site.layout import current_layout, demo_folder
from raftdjango.celery.maintenance import maintenance
from raftdjango.shards import shard_databases

_layout = current_layout()
_node_id = os.environ.get("RAFTDJANGO_NODE_ID") or "n1"
_directory = demo_folder() / _node_id

# A demo on loopback has no secrets. All nodes share the key, so that a login is valid on each.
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
    "rest_framework",  # replicated
    "raftdjango",  # replicated
    "raftdjango.celery",
    "django_celery_beat",
    "demo_site.booking",
    "demo_site.discovery",
]

# DEMO_ENGINE=django.db.backends.sqlite3 runs the booking site on stock SQLite, to compare.
_replicated = "raftdjango.backends.sqlite3"
_engine = os.environ.get("DEMO_ENGINE") or _replicated

DATABASES = {"default": {"ENGINE": _engine, "NAME": _directory / "db.sqlite3"}}  # replicated
SILENCED_SYSTEM_CHECKS = ["raftdjango.W021"]  # `manage.py demo` makes the folder
RAFTDJANGO = {  # replicated
    "NODE_ID": _node_id,
    "NODES": {node_id: _layout.raft_url(node_id) for node_id in _layout.node_ids},
    "SECRET": "demo-only-what-nodes-sign-their-messages-with",
    "DATA_DIR": _directory / "raft",
}

MIDDLEWARE = [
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
                "demo_site.booking.context.cluster",
            ]
        },
    }
]
ROOT_URLCONF = "demo_site.urls"
WSGI_APPLICATION = "demo_site.wsgi.application"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
TIME_ZONE = "UTC"
LOGIN_URL = "login"
LOGIN_REDIRECT_URL = "booking:events"
LOGOUT_REDIRECT_URL = "booking:events"

# Each node runs a Celery scheduler and a worker, and the cluster is their broker.
CELERY_BROKER_URL = "raftdjango://" if _engine == _replicated else "memory://"
CELERY_TASK_ACKS_LATE = CELERY_TASK_REJECT_ON_WORKER_LOST = True
CELERY_BEAT_SCHEDULER = "raftdjango.celery.Scheduler"
CELERY_BEAT_SCHEDULE = {
    "give unpaid seats back": {
        "task": "demo_site.booking.tasks.expire_unpaid",
        "schedule": crontab(),  # each minute
    },
    **maintenance(),
}
CELERY_TASK_IGNORE_RESULT = True
CELERY_WORKER_HIJACK_ROOT_LOGGER = False
CELERY_WORKER_REDIRECT_STDOUTS = False

if _engine == _replicated:
    # The example of measurements is sharded.
    INSTALLED_APPS += ["raftdjango.shards", "demo_site.measurements"]
    DATABASES |= shard_databases(2, _directory, apps=["measurements"])
    DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
    CELERY_BEAT_SCHEDULE["delete old points"] = {
        "task": "demo_site.measurements.tasks.delete_old_points",
        "schedule": crontab(minute="0"),  # each hour
    }

    # The example of uploads keeps its files in a database of their own.
    INSTALLED_APPS += ["demo_site.uploads"]
    DATABASES["files"] = {"ENGINE": _replicated, "NAME": _directory / "files.sqlite3"}
    STORAGES = {
        "default": {
            "BACKEND": "raftdjango.storage.ReplicatedStorage",
            "OPTIONS": {"size_max": 64 * 1024 * 1024},
        },
        "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
    }
    MEDIA_URL = "/files/"

# Mail goes to the worker's log. Django 6.1 replaces `EMAIL_BACKEND` with `MAILERS`.
_printed = "django.core.mail.backends.console.EmailBackend"
MAILERS = {"default": {"BACKEND": _printed}}
if django.VERSION < (6, 1):
    EMAIL_BACKEND = _printed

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
