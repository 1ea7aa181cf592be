"""Applies committed log entries to a node's database, and gives each entry its verdict.

A verdict and the resulting database depend only on the entry and on the database before it. The
applier knows neither models nor settings. Read from the outside in:

* `engine.py` opens and commits SQLite transactions around batches of entries.
* `state_machine.py` decides one entry inside such a transaction.
* `operations.py` executes the row changes and statements of one write-set.
"""

from __future__ import annotations

from raftdjango.applier.database import (
    copy_database,
    editing_copy,
    open_database,
    open_snapshot,
    remove_database,
)
from raftdjango.applier.engine import Applier
from raftdjango.applier.errors import Locked, OutOfOrder
from raftdjango.applier.gate import Gate, Halted
from raftdjango.applier.log_entries import Applied, LogEntry
from raftdjango.system_tables.errors import EnvironmentFault

__all__ = [
    "Applied",
    "Applier",
    "EnvironmentFault",
    "Gate",
    "Halted",
    "Locked",
    "LogEntry",
    "OutOfOrder",
    "copy_database",
    "editing_copy",
    "open_database",
    "open_snapshot",
    "remove_database",
]
