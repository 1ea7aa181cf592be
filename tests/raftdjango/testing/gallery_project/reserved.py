"""Settings in which `configure()` adds the databases of the cache and uploads."""

from by_hand import *  # noqa: F403
from by_hand import DATABASES

from raftdjango.settings import configure

del DATABASES["cache"], DATABASES["files"]
CACHES = {}
STORAGES = {}
configure(globals(), cache=True, uploads=True)
