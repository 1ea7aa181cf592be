"""The cluster tests' settings, with the workloads' tables and scripts."""

from __future__ import annotations

from tests.cluster.project.settings import *  # noqa: F403
from tests.cluster.project.settings import INSTALLED_APPS, MIDDLEWARE

INSTALLED_APPS = [*INSTALLED_APPS, "tests.workloads"]
ROOT_URLCONF = "tests.workloads.kinds.own_writes"
MIDDLEWARE = ["raftdjango.middleware.ReadYourWritesMiddleware", *MIDDLEWARE]
SCRIPTS = "tests.workloads.client"
