"""The settings for long migrations, plus the workloads' tables and scripts."""

from __future__ import annotations

from pathlib import Path

from tests.system.cluster.growing.settings import *  # noqa: F403
from tests.system.cluster.growing.settings import DATABASES, INSTALLED_APPS, MIDDLEWARE
from tests.system.workloads import slow_syncs, wrong_clock

INSTALLED_APPS = [*INSTALLED_APPS, "tests.system.workloads"]
ROOT_URLCONF = "tests.system.workloads.kinds.own_writes"
MIDDLEWARE = ["raftdjango.middleware.ReadYourWritesMiddleware", *MIDDLEWARE]
SCRIPTS = "tests.system.workloads.client"

for fault in (slow_syncs, wrong_clock):
    fault.install(Path(DATABASES["default"]["NAME"]).parent)
