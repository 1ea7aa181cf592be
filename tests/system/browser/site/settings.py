"""A project with every setting that could make the cluster page wait, write or be blocked."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES, INSTALLED_APPS, RAFTDJANGO
from tests.system.browser.site import full_disk

INSTALLED_APPS += ["django.contrib.staticfiles"]
MIDDLEWARE = [
    "tests.system.browser.site.urls.strict_policy",
    "raftdjango.middleware.ReadYourWritesMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "raftdjango.middleware.ClusterErrorMiddleware",
    "raftdjango.middleware.RetryMiddleware",
]
ROOT_URLCONF = "tests.system.browser.site.urls"
LOGIN_URL = "admin:login"
TIME_ZONE = "UTC"
SESSION_SAVE_EVERY_REQUEST = True
MESSAGE_STORAGE = "django.contrib.messages.storage.session.SessionStorage"
DATABASES["default"] |= {"ATOMIC_REQUESTS": True, "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
RAFTDJANGO["DEFAULT_CONSISTENCY"] = "linearizable"

if "raftnode" in sys.argv:
    full_disk.install(Path(DATABASES["default"]["NAME"]).parent)
