"""The cluster tests' settings, with the scripts of the tests of healing."""

from tests.support.project.settings import *  # noqa: F403

SCRIPTS = "tests.system.cluster.healing"
