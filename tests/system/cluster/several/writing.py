"""The settings with several databases, and the worker scripts of the usual project."""

from tests.system.cluster.several.settings import *  # noqa: F403

SCRIPTS = "tests.system.cluster.scripts"
