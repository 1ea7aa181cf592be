"""The cluster tests' settings, in which Django's own applications have their migrations."""

from __future__ import annotations

from tests.support.project.settings import *  # noqa: F403

MIGRATION_MODULES = {}
