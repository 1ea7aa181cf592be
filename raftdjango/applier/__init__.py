"""Entry and connection in, verdict out; nothing else.

Imports the write-set and Django's SQL functions, and knows neither models nor settings.
"""

from __future__ import annotations

from raftdjango.applier.database import copy_database, open_database, remove_database
from raftdjango.applier.engine import Applier
from raftdjango.applier.entries import Applied, LogEntry
from raftdjango.applier.faults import Locked, OutOfOrder, VerificationFailed
from raftdjango.entries.errors import EnvironmentFault

__all__ = [
    "Applied",
    "Applier",
    "EnvironmentFault",
    "Locked",
    "LogEntry",
    "OutOfOrder",
    "VerificationFailed",
    "copy_database",
    "open_database",
    "remove_database",
]
