"""Settings from JSON in the environment: a writer's `BENCH_DATABASE`, a node's `CLUSTER_NODE`."""

from __future__ import annotations

import json
import os

SECRET_KEY = "benchmarks"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "rest_framework",
    "benchmarks.project",
]
_node = json.loads(os.environ.get("CLUSTER_NODE", "{}"))
if "BENCH_DATABASE" in os.environ:
    DATABASES = {"default": json.loads(os.environ["BENCH_DATABASE"])}
else:
    DATABASES = {"default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _node["database"]}}
if DATABASES["default"]["ENGINE"].startswith("raftdjango."):
    INSTALLED_APPS.append("raftdjango")
RAFTDJANGO = _node.get("raftdjango", {})
LOGGING_CONFIG = None
SCRIPTS = os.environ.get("BENCH_SCRIPTS")
"""The module whose functions the harness can call in a worker."""
