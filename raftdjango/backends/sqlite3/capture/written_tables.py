"""Remembers which tables each view or task writes to, for all connections of the process.

Creating a table's capture triggers takes longer than a typical transaction. A new connection uses
this record to create them before it asks for the write lock. The record is only a hint: a missing
trigger is created when a statement needs it.
"""

from __future__ import annotations

from collections import deque
from functools import lru_cache

from raftdjango.backends.node_client import callers

CALLERS_MAX = 1000
TABLES_MAX = 12
"""A program may write to every table over time, but a new connection needs only a few of them."""


def tables_of_current_caller(alias: str) -> deque[str]:
    """Return the shared, mutable list of the tables that the current caller has last needed."""
    return _tables(alias, callers.current())


@lru_cache(maxsize=CALLERS_MAX)
def _tables(alias: str, caller: str) -> deque[str]:
    return deque(maxlen=TABLES_MAX)
