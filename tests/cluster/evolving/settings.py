"""The cluster tests' settings, with the evolving application."""

from tests.cluster.project.settings import *  # noqa: F403

INSTALLED_APPS += ["tests.cluster.evolving"]  # noqa: F405
SCRIPTS = "tests.cluster.evolving.scripts"
