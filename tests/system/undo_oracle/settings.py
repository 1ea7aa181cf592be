"""The settings of the site or, if `CLUSTER_NODE` is unset, of the same project on stock SQLite."""

import json
import os
from pathlib import Path

SECRET_KEY = "tests"
USE_TZ = True
ALLOWED_HOSTS = ["*"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "tests.system.undo_oracle",
]
MIGRATION_MODULES = dict.fromkeys(["contenttypes", "sessions"])
DATABASE_ROUTERS = ["tests.system.undo_oracle.models.Router"]
ROOT_URLCONF = SCRIPTS = "tests.system.undo_oracle.scripts"

if _node := json.loads(os.environ.get("CLUSTER_NODE", "{}")):
    from raftdjango.node.archiving import archiver

    # Every undo waits for the archive.
    archiver.TICK_INTERVAL_S = archiver.WRITE_INTERVAL_S = 0.05

    INSTALLED_APPS += ["rest_framework", "raftdjango"]
    RAFTDJANGO = _node["raftdjango"]
    _engine = "raftdjango.backends.sqlite3"
    DATABASES = {
        "default": {"ENGINE": _engine, "NAME": _node["database"]},
        "files": {"ENGINE": _engine, "NAME": Path(_node["database"]).with_name("files.sqlite3")},
    }
    _storage = "raftdjango.storage.ReplicatedStorage"
    STORAGES = {
        "default": {"BACKEND": _storage},
        "logos": {"BACKEND": _storage, "OPTIONS": {"database": "default"}},
    }
else:
    DATABASES = {
        alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        for alias in ("default", "files")
    }
    STORAGES = {
        alias: {"BACKEND": "django.core.files.storage.InMemoryStorage"}
        for alias in ("default", "logos")
    }
