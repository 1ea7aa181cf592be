"""The cluster tests' settings, with an application that needs the database to start."""

from __future__ import annotations

from tests.cluster.project.settings import *  # noqa: F403
from tests.cluster.project.settings import INSTALLED_APPS as USUAL

# One before, one behind the product's own.
INSTALLED_APPS = ["tests.cluster.eager", *USUAL]
ROOT_URLCONF = "tests.cluster.eager.urls"
