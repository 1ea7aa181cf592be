"""Lets a project ask for fresh reads, with a context manager, a decorator or a queryset.

By default a read shows whatever this machine has applied. See docs/ref/consistency.md.
"""

from raftdjango.client.consistency_levels import Level
from raftdjango.consistency.querysets import ConsistentManager, ConsistentQuerySet
from raftdjango.consistency.scopes import (
    Consistency,
    at_least,
    bounded,
    last_write,
    linearizable,
    local,
)

__all__ = [
    "Consistency",
    "ConsistentManager",
    "ConsistentQuerySet",
    "Level",
    "at_least",
    "bounded",
    "last_write",
    "linearizable",
    "local",
]
