"""The cluster tests' settings, with the scripts for `test_healing.py`."""

from tests.support.project.settings import *  # noqa: F403

SCRIPTS = "tests.system.cluster.healing"
