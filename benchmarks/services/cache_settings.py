"""The benchmarks' settings, with a replicated cache in its own database, and its baselines."""

import os
from pathlib import Path

from benchmarks.project.settings import *  # noqa: F403
from benchmarks.project.settings import DATABASES

_main = DATABASES["default"]
DATABASES["cache"] = {**_main, "NAME": str(Path(_main["NAME"]).with_name("cache.sqlite3"))}
CACHES = {
    "default": {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "cache"},
    "model": {"BACKEND": "benchmarks.services.model_cache.ModelCache"},
    "replicated-redis": {
        "BACKEND": "benchmarks.services.redis_cache.ReplicatedRedisCache",
        "LOCATION": f"redis://127.0.0.1:{os.environ.get('BENCH_PRIMARY_PORT', '0')}",
    },
    "redis": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"redis://127.0.0.1:{os.environ.get('BENCH_REDIS_PORT', '0')}",
    },
}
SCRIPTS = "benchmarks.services.cache"
