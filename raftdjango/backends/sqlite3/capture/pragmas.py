"""Decide whether to allow, ignore or reject a PRAGMA on an application process's connection.

A PRAGMA is allowed if it affects only the connection or sets a value that is already in effect. A
PRAGMA that controls how the file is stored is ignored with a one-time warning, because the raftnode
manages the file. Any other PRAGMA is rejected, because it could make this machine's data or schema
diverge.
"""

from __future__ import annotations

import logging
import sqlite3
from contextlib import closing
from functools import cache, lru_cache

from raftdjango.formats.sql.quoting import quote
from raftdjango.utils.advice import EACH, instruction

logger = logging.getLogger("raftdjango.backends")

_READ_ONLY_PRAGMAS = frozenset(
    {
        "foreign_key_check",
        "foreign_key_list",
        "index_info",
        "index_list",
        "index_xinfo",
        "integrity_check",
        "quick_check",
        "table_info",
        "table_list",
        "table_xinfo",
    }
)
"""Read-only pragmas, whose argument specifies what to inspect rather than a value to set."""
_CONNECTION_PRAGMAS = frozenset(
    {
        "analysis_limit",
        "automatic_index",
        "busy_timeout",
        "cache_size",
        "case_sensitive_like",
        "cell_size_check",
        "checkpoint_fullfsync",
        "defer_foreign_keys",
        "foreign_keys",
        "fullfsync",
        "hard_heap_limit",
        "journal_size_limit",
        "mmap_size",
        "read_uncommitted",
        "reverse_unordered_selects",
        "shrink_memory",
        "soft_heap_limit",
        "threads",
        "trusted_schema",
        "wal_autocheckpoint",
    }
)
_ON = frozenset({"1", "on", "yes", "true"})
_OFF = frozenset({"0", "off", "no", "false"})
_CURRENT_VALUES = {
    "cache_spill": _OFF,
    "encoding": frozenset({"utf-8", "utf8"}),
    "ignore_check_constraints": _OFF,
    "journal_mode": frozenset({"wal"}),
    "legacy_alter_table": _OFF,
    "locking_mode": frozenset({"normal"}),
    "recursive_triggers": _ON,
    # OFF is not allowed, because this connection checkpoints the WAL into the database file if it
    # is the last connection to be closed.
    "synchronous": frozenset({"1", "normal", "2", "full", "3", "extra"}),
    # Changing temp_store would make SQLite drop all temporary tables, including the journal.
    "temp_store": frozenset({"2", "memory"}),
    "writable_schema": _OFF,
}
_VACUUM_HINT = f"To reclaim free pages, {instruction('vacuum', node=EACH)}."
_HINT_BY_IGNORED_PRAGMA = {
    "auto_vacuum": _VACUUM_HINT,
    "cache_spill": "Connections keep a transaction's modified pages in memory.",
    "encoding": "The raftnode created the database file with UTF-8 encoding.",
    "incremental_vacuum": _VACUUM_HINT,
    "journal_mode": "The raftnode keeps the database in WAL mode.",
    "locking_mode": "The raftnode also needs write access to the database file.",
    "optimize": "Use ANALYZE instead, because its results are replicated.",
    "page_size": "The page size is fixed when the database file is created.",
    "secure_delete": "Only the raftnode deletes data from the database file.",
    "synchronous": "The raftnode writes the database file and syncs it to disk as needed.",
    "temp_store": "Connections keep temporary tables in memory.",
    "wal_checkpoint": "The raftnode runs checkpoints automatically.",
}
"""The pragmas that are ignored, each with an explanation to include in the warning."""
_COMMAND_PRAGMAS = frozenset({"incremental_vacuum", "optimize", "wal_checkpoint"})
"""Pragmas that modify the database file even when they are executed without an argument."""


def is_allowed(name: str, argument: str | None) -> bool:
    """Return whether SQLite may execute the PRAGMA."""
    if argument is None:
        return name not in _COMMAND_PRAGMAS
    value = argument.strip("'\"").lower()
    return (
        name in _READ_ONLY_PRAGMAS
        or name in _CONNECTION_PRAGMAS
        or value in _CURRENT_VALUES.get(name, ())
    )


@lru_cache(maxsize=16)
def enables_query_only(argument: str) -> bool:
    """Return whether `PRAGMA query_only` with this argument turns the setting on."""
    with closing(sqlite3.connect(":memory:")) as probe:
        probe.execute(f"PRAGMA query_only = {quote(argument)}")
        return bool(probe.execute("PRAGMA query_only").fetchone()[0])


def is_setting(name: str, argument: str | None) -> bool:
    """Return whether an allowed PRAGMA may change a connection setting."""
    return argument is not None and name not in _READ_ONLY_PRAGMAS


def is_ignored(name: str) -> bool:
    """Return whether to ignore the PRAGMA. Log a warning the first time it is ignored."""
    if name not in _HINT_BY_IGNORED_PRAGMA:
        return False
    _warn_once(name)
    return True


@cache
def _warn_once(name: str) -> None:
    logger.warning(
        "PRAGMA %s has no effect on a replicated database. %s", name, _HINT_BY_IGNORED_PRAGMA[name]
    )
