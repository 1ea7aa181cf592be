"""The settings of `startproject`, with the databases that `benchmarks.pages.sites` passes."""

import json
import os
from pathlib import Path

SECRET_KEY = "benchmarks"
ALLOWED_HOSTS = ["localhost"]
ROOT_URLCONF = "shop.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "shop",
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
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "loggers": {"django.request": {"handlers": ["stderr"]}},
}

_given = json.loads(os.environ["SHOP_SETTINGS"])
DATABASES = _given["DATABASES"]
DATABASE_ROUTERS = _given.get("DATABASE_ROUTERS", [])
if "CLUSTER_NODE" in os.environ:
    RAFTDJANGO = json.loads(os.environ["CLUSTER_NODE"])["raftdjango"]
    INSTALLED_APPS += ["raftdjango"]
SHARDS = _given.get("SHARDS", 0)
if SHARDS:
    from raftdjango.shards import shard_databases

    _default = DATABASES["default"]
    DATABASES |= shard_databases(SHARDS, Path(_default["NAME"]).parent, apps=["shop"], **_default)
    DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
    INSTALLED_APPS += ["raftdjango.shards"]
    MIDDLEWARE += ["shop.sharding.ProductMiddleware"]
PAYMENT_MS = _given.get("PAYMENT_MS")
if PAYMENT_MS is not None:
    ROOT_URLCONF = "shop.waiting"
    DATABASES["default"]["ATOMIC_REQUESTS"] = True
