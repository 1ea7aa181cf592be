"""The settings of a site with a small database cache, whose pages are in `tests.system.cluster.outage`."""

from __future__ import annotations

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES, MIDDLEWARE

DATABASES["default"]["ATOMIC_REQUESTS"] = True
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.db.DatabaseCache",
        "LOCATION": "cache",
        "OPTIONS": {"MAX_ENTRIES": 2},
    }
}
MIDDLEWARE = ["raftdjango.middleware.ClusterErrorMiddleware", *MIDDLEWARE]
ROOT_URLCONF = SCRIPTS = "tests.system.cluster.outage"
