"""The earlier name of `cluster.py`, until its last user has switched."""

from raftdjango.testing.cluster import InProcessClient

__all__ = ["InProcessClient"]
