"""Utilities for retrying transactions, controlling their locks, and resolving uncertain commits."""

from raftdjango.transaction.modes import transaction_mode
from raftdjango.transaction.resolving import resolve
from raftdjango.transaction.retry import Retry, atomic_retry
from raftdjango.transaction.yielding import yield_lock

__all__ = [
    "Retry",
    "atomic_retry",
    "resolve",
    "transaction_mode",
    "yield_lock",
]
