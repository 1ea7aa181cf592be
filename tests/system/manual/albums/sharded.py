"""The albums are in a shard."""

from raftdjango.shards import shard_databases
from tests.system.manual.albums.settings import *  # noqa: F403

DATABASES |= shard_databases(2, DATABASES["files"]["NAME"].parent, apps=["albums"])  # noqa: F405
DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
INSTALLED_APPS = [*INSTALLED_APPS, "raftdjango.shards"]  # noqa: F405
