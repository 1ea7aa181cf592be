"""The cluster tests' settings, with the scripts of the tests of healing."""

from tests.cluster.project.settings import *  # noqa: F403

SCRIPTS = "tests.cluster.healing"
