"""The settings of `startproject`, with either raftdjango or the services that it replaces."""

import json
import os
from pathlib import Path

SWEEP_DIRECTORY = Path(os.environ.get("SWEEP_DIRECTORY", ""))
"""A directory that all processes of the site share, on every machine."""
SCRIPTS = "benchmarks.sweep.runner"
SECRET_KEY = "benchmarks"
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "benchmarks.sweep.project.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "rest_framework",
    "benchmarks.sweep.project",
    "benchmarks.sweep.project.catalog",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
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
            ]
        },
    }
]
# Creating these apps' tables directly shortens the setup.
MIGRATION_MODULES = dict.fromkeys(["django_celery_beat", "django_celery_results"])

if "CLUSTER_NODE" in os.environ:
    from raftdjango.settings import configure

    _node = json.loads(os.environ["CLUSTER_NODE"])
    RAFTDJANGO = _node["raftdjango"]
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": _node["database"]}}
    configure(globals(), cache=True, uploads=True, celery=True, channels=True)
    TASKS = {"default": {"BACKEND": "raftdjango.celery.django_tasks.TaskBackend"}}
else:
    DATABASES = {"default": json.loads(os.environ["BENCH_DATABASE"])}
    INSTALLED_APPS += ["django_celery_beat", "django_celery_results"]
    _redis = f"redis://127.0.0.1:{os.environ.get('SWEEP_REDIS_PORT', '0')}"
    CACHES = {
        "default": {
            "BACKEND": "benchmarks.services.redis_cache.ReplicatedRedisCache",
            "LOCATION": f"redis://127.0.0.1:{os.environ.get('SWEEP_PRIMARY_PORT', '0')}",
        }
    }
    MEDIA_ROOT = SWEEP_DIRECTORY / "media"
    CELERY_BROKER_URL = f"{_redis}/1"
    CELERY_RESULT_BACKEND = f"{_redis}/2"
    CHANNEL_LAYERS = {
        "default": {
            "BACKEND": "channels_redis.core.RedisChannelLayer",
            "CONFIG": {"hosts": [f"{_redis}/3"]},
        }
    }

DATABASES["default"] |= {"ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}
