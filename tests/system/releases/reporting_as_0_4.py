"""The settings of a node that reports the version that release 0.4 does."""

from raftdjango.node.members import versions
from tests.support.project.settings import *  # noqa: F403

versions.__version__ = "0.4.0"
