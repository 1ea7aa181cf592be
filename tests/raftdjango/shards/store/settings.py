"""Two shards and uploaded files. `shop` is not sharded while the file `unsharded` exists."""

from pathlib import Path

from raftdjango.shards import shard_databases
from tests.support.project.settings import *  # noqa: F403

_directory = Path(DATABASES["default"]["NAME"]).parent  # noqa: F405
_apps = ["rest_framework" if (_directory / "unsharded").exists() else "shop"]
DATABASES |= shard_databases(2, _directory, apps=_apps)  # noqa: F405
DATABASES["files"] = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _directory / "files.sqlite3"}
DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}  # noqa: F405
INSTALLED_APPS = [
    *(app for app in INSTALLED_APPS if not app.startswith("tests.")),  # noqa: F405
    *(
        "raftdjango.shards",
        "tests.raftdjango.shards.store.tenants",
        "tests.raftdjango.shards.store.shop",
    ),
]
MIDDLEWARE = [*MIDDLEWARE, "tests.raftdjango.shards.store.urls.TenantMiddleware"]  # noqa: F405
MIGRATION_MODULES = dict.fromkeys(["admin", "sessions"])
ROOT_URLCONF = "tests.raftdjango.shards.store.urls"
