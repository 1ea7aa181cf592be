"""The cluster tests' settings, with an application that needs the database to start."""

from __future__ import annotations

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import INSTALLED_APPS as USUAL

# The app comes first, so its `ready()` runs before raftdjango's.
INSTALLED_APPS = ["tests.system.cluster.eager", *USUAL]
ROOT_URLCONF = "tests.system.cluster.eager.urls"
