"""The cluster tests' settings, with migrations enabled for Django's own apps."""

from __future__ import annotations

from tests.support.project.settings import *  # noqa: F403

MIGRATION_MODULES = {}
