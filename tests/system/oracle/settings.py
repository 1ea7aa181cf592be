"""The settings of a node or, if `CLUSTER_NODE` is unset, of the judge on stock SQLite."""

from __future__ import annotations

import json
import os

SECRET_KEY = "tests"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

if _node := json.loads(os.environ.get("CLUSTER_NODE", "{}")):
    INSTALLED_APPS = ["rest_framework", "raftdjango", "tests.system.oracle"]
    DATABASES = {"default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _node["database"]}}
    RAFTDJANGO = _node["raftdjango"]
    SCRIPTS = "tests.system.oracle.client"
else:
    INSTALLED_APPS = ["tests.system.oracle"]
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    SCRIPTS = "tests.system.oracle.judge"
