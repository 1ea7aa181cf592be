"""Settings in which `configure()` adds the databases of the cache and uploads."""

from by_hand import *  # noqa: F403
from by_hand import DATABASES

DATABASES["cache"]["RESERVED_FOR"] = "cache"
DATABASES["files"]["RESERVED_FOR"] = "files"
