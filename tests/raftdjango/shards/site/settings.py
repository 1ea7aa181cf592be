"""The cluster tests' settings. The file `count` beside the database sets the number of shards."""

from pathlib import Path

from raftdjango.shards import shard_databases
from tests.support.project.settings import *  # noqa: F403

_directory = Path(DATABASES["default"]["NAME"]).parent  # noqa: F405
DATABASES |= shard_databases(int((_directory / "count").read_text()), _directory, apps=["shop"])  # noqa: F405
DATABASES["files"] = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _directory / "files.sqlite3"}
DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
INSTALLED_APPS = [
    *(app for app in INSTALLED_APPS if not app.startswith("tests.")),  # noqa: F405
    *("raftdjango.celery", "raftdjango.shards", "tests.raftdjango.shards.site.shop"),
]
MIDDLEWARE = [
    "raftdjango.middleware.ReadYourWritesMiddleware",
    *MIDDLEWARE,  # noqa: F405
    "tests.raftdjango.shards.site.urls.TenantMiddleware",
]
ROOT_URLCONF = "tests.raftdjango.shards.site.urls"
SCRIPTS = "tests.raftdjango.shards.site.scripts"
