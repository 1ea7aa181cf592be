"""Decides whether a machine has enough memory for a large transaction.

`TRANSACTION_BYTES_MAX` is the same on every machine, and its default is more than a small machine
can hold. The application process therefore checks its own machine, while the transaction runs and
before it is sent. The raftnode then checks every member before it proposes the transaction.

The factors are rounded up from the measurements under "Large transactions" in
docs/ref/benchmarks.md.
"""

from __future__ import annotations

import sys
from functools import cache

from raftdjango.utils import memory

MIB = 1024 * 1024
UNCHECKED_BYTES = 5 * MIB
"""A transaction up to this size is never rejected, so a lack of memory cannot stop ordinary writes.

Uploaded files are written in transactions of slightly more than 4 MiB.
"""
RESERVE_BYTES = 48 * MIB
"""The memory that a process needs in addition to its copies of the log entry."""
SENDING_COPIES = 5
"""The copies of an entry that exist while it is being sent to the machine's raftnode."""
NODE_COPIES = 4
"""The copies of an entry that a raftnode makes while it replicates and applies the entry."""
CAPTURING_COPIES = 16
"""The copies of a single value that exist while it is captured. INSERT ... SELECT makes 14."""


def spare_memory() -> int | None:
    """Return the available bytes of this machine or container, or None if that is unknown."""
    available = memory.available_memory()
    return available if available or memory.total_memory() else None


@cache
def value_bytes_max() -> int:
    """Return the size of the largest value that this machine or container could capture."""
    return memory.total_memory() // CAPTURING_COPIES or sys.maxsize


def bytes_needed(entry_bytes: int, copies: int) -> int:
    """Return the memory that is needed to make this many copies of an entry."""
    return copies * entry_bytes + RESERVE_BYTES


def fitting_entry_bytes(limit: int) -> int:
    """Return `limit`, or a smaller size of entry that this machine can comfortably commit."""
    spare = spare_memory()
    if spare is None:
        return limit
    fitting = (spare - RESERVE_BYTES) // (2 * (SENDING_COPIES + NODE_COPIES))
    return min(limit, max(fitting, UNCHECKED_BYTES // 2))


def describe_shortage(machine: str, needed: int, spare: int) -> str:
    """Return the message for a transaction that needs more memory than a machine has available."""
    return (
        f"The transaction needs at least {needed // MIB} MiB of additional memory on {machine}, "
        f"but only {spare // MIB} MiB is available. Nothing was written. Split the work into "
        "smaller transactions, or add memory. In a migration, set atomic = False and change the "
        "rows in batches."
    )
