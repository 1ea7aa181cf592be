"""Settings that put the cache and the channel layer in a second database."""

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

_main = DATABASES["default"]
DATABASES["cache"] = {**_main, "NAME": str(Path(_main["NAME"]).with_name("cache.sqlite3"))}
_cache = {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "cache", "TIMEOUT": None}
CACHES = {
    "default": _cache,
    "fill_only": {**_cache, "OPTIONS": {"FILL_ONLY": True}},
    "small": {**_cache, "OPTIONS": {"NAMESPACE": "small", "MAX_BYTES": 65536}},
}
CHANNEL_LAYERS = {
    "default": {
        "BACKEND": "raftdjango.channels.ChannelLayer",
        "CONFIG": {"database": "cache", "expiry": 900},
    }
}
SCRIPTS = "tests.system.cache.shop"
