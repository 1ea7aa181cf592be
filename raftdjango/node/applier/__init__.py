"""Applies committed log entries to a node's database and computes each entry's apply result.

The apply result and the new state of the database depend only on the entry and on the previous
state of the database. The applier does not use models or settings. It has three layers:

* `engine.py` begins and commits SQLite transactions around batches of entries.
* `state_machine.py` applies a single entry inside such a transaction.
* `operations.py` executes the row changes and statements of a single write-set.

Never reword a text that can become the `message`, `table` or `key` of an `ApplyResult`. Each node
computes apply results independently and stores them in `raftdjango_outcome`, a table that the nodes
compare. During a rolling upgrade, two releases would store different bytes for the same entry, and
the cluster would diverge. Each such text is marked with a comment.

The message of an `EnvironmentFault` appears in an apply result only if all members agree to reject
the failing entry. The message is then included in the reason of the `Reject` entry, so every node
reads the same text from the log.
"""

from __future__ import annotations

from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.node.applier.database import (
    copy_database,
    open_database,
    open_for_editing,
    open_snapshot,
    remove_database,
)
from raftdjango.node.applier.engine import Applier
from raftdjango.node.applier.errors import Locked, OutOfOrder
from raftdjango.node.applier.gate import ApplyGate, Halted
from raftdjango.node.applier.log_entries import Applied, LogEntry

__all__ = [
    "Applied",
    "Applier",
    "ApplyGate",
    "EnvironmentFault",
    "Halted",
    "Locked",
    "LogEntry",
    "OutOfOrder",
    "copy_database",
    "open_database",
    "open_for_editing",
    "open_snapshot",
    "remove_database",
]
