"""The cluster tests' settings, with the full-text search application."""

from tests.support.project.settings import *  # noqa: F403

INSTALLED_APPS += ["tests.system.cluster.searching"]  # noqa: F405
SCRIPTS = "tests.system.cluster.searching.scripts"
