"""The settings of a node that reports the same version as release 0.4."""

from raftdjango.node.members import versions
from tests.support.project.settings import *  # noqa: F403

versions.__version__ = "0.4.0"
