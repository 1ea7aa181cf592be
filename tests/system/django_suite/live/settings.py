"""The settings of the nodes and of `runtests.py`. Per-node values come from `CLUSTER_NODE`."""

from __future__ import annotations

import json
import os

import django

ALIASES = ("default", "other")

NODE = json.loads(os.environ.get("CLUSTER_NODE", "{}"))
"""Values from the harness: this node's databases, all nodes' databases, and `RAFTDJANGO`."""

_databases = NODE.get("databases", dict.fromkeys(ALIASES, "unused.sqlite3"))
DATABASES = {
    alias: {
        "ENGINE": "raftdjango.backends.sqlite3",
        "NAME": _databases[alias],
        # Use the node's own file, because the node applies entries only to that file.
        "TEST": {"NAME": _databases[alias]},
    }
    for alias in ALIASES
}
RAFTDJANGO = NODE.get("raftdjango", {})
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "rest_framework",
    "raftdjango",
]
"""The nodes' apps, which include none of Django's test models. `runtests.py` sets its own apps."""
SECRET_KEY = "django-suite"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = False
if django.VERSION < (6, 0):
    DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
TEST_RUNNER = "tests.system.django_suite.live.runner.LiveRunner"
