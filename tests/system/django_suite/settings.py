"""The settings for Django's own suite. `runtests.py` adds the rest."""

from __future__ import annotations

import os

import django

from tests.system.django_suite.skips import leave_out

leave_out()

DATABASES = {
    alias: {
        "ENGINE": "raftdjango.backends.sqlite3",
        "NAME": f"django-suite-{alias}.sqlite3",
        "TEST": {"VERIFY": "UNVERIFIED" not in os.environ},
    }
    for alias in ("default", "other")
}
SECRET_KEY = "django-suite"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = False
if django.VERSION < (6, 0):
    DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
