"""TRANSITIONAL."""

from raftdjango.ops.text.tables import *  # noqa: F403
