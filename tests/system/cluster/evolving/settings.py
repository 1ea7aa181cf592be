"""The cluster tests' settings, plus the `evolving` app."""

from tests.support.project.with_migrations import *  # noqa: F403

INSTALLED_APPS += ["tests.system.cluster.evolving"]  # noqa: F405
SCRIPTS = "tests.system.cluster.evolving.scripts"
