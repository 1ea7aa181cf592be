"""The cluster tests' settings, with the application that searches."""

from tests.cluster.project.settings import *  # noqa: F403

INSTALLED_APPS += ["tests.cluster.searching"]  # noqa: F405
SCRIPTS = "tests.cluster.searching.scripts"
