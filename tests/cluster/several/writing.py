"""The settings with several databases, and the worker scripts of the usual project."""

from tests.cluster.several.settings import *  # noqa: F403

SCRIPTS = "tests.cluster.scripts"
