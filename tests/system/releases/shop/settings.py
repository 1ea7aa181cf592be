"""The settings of one node. The harness passes per-node values as JSON in `CLUSTER_NODE`."""

import json
import os

_node = json.loads(os.environ["CLUSTER_NODE"])

SECRET_KEY = "tests"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "rest_framework",
    "raftdjango",
    "tests.system.releases.shop",
]
MIGRATION_MODULES = dict.fromkeys(["auth", "contenttypes"])
DATABASES = {"default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _node["database"]}}
RAFTDJANGO = _node["raftdjango"]
SCRIPTS = "tests.system.releases.shop.scripts"
