"""The settings of a site whose lock holder may be idle for as long as a test needs."""

import os

from tests.support.project.settings import *  # noqa: F403

DATABASES["default"]["OPTIONS"] = {"timeout": 900}  # noqa: F405
MIDDLEWARE = [
    "raftdjango.middleware.HealthCheckMiddleware",
    *os.environ.get("EXTRA_MIDDLEWARE", "").split(),
    *MIDDLEWARE,  # noqa: F405
]
ROOT_URLCONF = "tests.system.cluster.crowded"
