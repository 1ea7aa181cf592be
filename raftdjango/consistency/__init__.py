"""Context managers, decorators and querysets that set the consistency level of reads.

By default, a request waits once for the writes that precede it, and other reads see the local
machine's data, which may lag behind the cluster. See docs/ref/transactions.md.
"""

from raftdjango.backends.node_client.consistency_levels import Level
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
