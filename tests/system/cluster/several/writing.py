"""The settings with several databases, but with the default scripts."""

from tests.system.cluster.several.settings import *  # noqa: F403

SCRIPTS = "tests.system.cluster.scripts"
