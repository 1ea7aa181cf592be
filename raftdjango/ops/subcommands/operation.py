"""TRANSITIONAL."""

from raftdjango.cli.operation import *  # noqa: F403
