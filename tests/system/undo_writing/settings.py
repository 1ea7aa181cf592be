"""A site with two shards, a cache, and uploads in each kind of storage."""

import json
import os
from pathlib import Path

from raftdjango.node.archiving import archiver
from raftdjango.shards import shard_databases

# Every undo waits for the archive.
archiver.TICK_INTERVAL_S = archiver.WRITE_INTERVAL_S = 0.05

_node = json.loads(os.environ["CLUSTER_NODE"])
_directory = Path(_node["database"]).parent

SECRET_KEY = "tests"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "rest_framework",
    "raftdjango",
    "raftdjango.shards",
    "tests.system.undo_writing",
    "tests.system.undo_writing.sharded",
]
MIGRATION_MODULES = {"contenttypes": None}
RAFTDJANGO = _node["raftdjango"]
DATABASES = {
    "default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _node["database"]},
    "files": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _directory / "files.sqlite3"},
    **shard_databases(2, _directory, apps=["sharded"]),
}
DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
CACHES = {"default": {"BACKEND": "raftdjango.cache.ReplicatedCache"}}
_storage = "raftdjango.storage.ReplicatedStorage"
STORAGES = {
    "default": {"BACKEND": _storage},
    "logos": {
        "BACKEND": _storage,
        "OPTIONS": {"database": "default", "bucket": "it's {logos}", "allow_overwrite": True},
    },
    "disk": {
        "BACKEND": "django.core.files.storage.FileSystemStorage",
        "OPTIONS": {"location": _directory / "media"},
    },
}
SCRIPTS = "tests.system.undo_writing.cases"
