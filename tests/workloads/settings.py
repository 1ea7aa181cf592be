"""The settings of the tests of long migrations, with the workloads' tables and scripts."""

from __future__ import annotations

from tests.cluster.growing.settings import *  # noqa: F403
from tests.cluster.growing.settings import INSTALLED_APPS, MIDDLEWARE

INSTALLED_APPS = [*INSTALLED_APPS, "tests.workloads"]
ROOT_URLCONF = "tests.workloads.kinds.own_writes"
MIDDLEWARE = ["raftdjango.middleware.ReadYourWritesMiddleware", *MIDDLEWARE]
SCRIPTS = "tests.workloads.client"
