"""Estimates the disk space that an applier needs for a migration, from its local execution.

A log entry of a few bytes can make every node write gigabytes. At its peak, an applier needs:

* **The write-ahead log**, with one frame for each page that the entry changes. That includes the
  pages that it frees, because `secure_delete` overwrites them.
* **Temporary files** until the commit. A statement's journal has the earlier content of the pages
  that the statement changes, and a sort has about the size of its result.
* **A larger database file** from the checkpoint on, when the temporary files are gone.

Python cannot ask SQLite which pages are dirty, so the estimate has two parts. The numbers of new
and freed pages are measured after each statement. The other changed pages belong to the b-trees
that the statement's bytecode opens for writing. DDL is assumed to change all pages of such a
b-tree, and other statements to change a separate page for each row.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.formats.entries import Delete, Update

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.formats.entries import Operation

PAGE_OVERHEAD = 1.01
"""Allows for the headers of frames and journal records, and for the index of the log."""
_MAIN = 0
_ROOT_IS_IN_REGISTER = 0x10
"""The flag with which `OpenWrite` opens a b-tree that the same statement has created."""


class Step(NamedTuple):
    """The effect of one statement on the pages of the database."""

    rows_by_root: Mapping[int, float]
    """The number of changed rows in each b-tree, by root page. Infinity stands for all rows."""
    used_bytes: int
    """The result of `used_bytes()` after the statement."""
    added_bytes: int = 0
    """The growth of the used pages. It is negative if the statement has freed pages."""
    sorts: bool = False
    has_journal: bool = True


class Need(NamedTuple):
    """The disk space that applying an entry takes."""

    wal_bytes: int
    temporary_bytes: int
    used_bytes_max: int

    def total(self, file_bytes: int) -> int:
        """Return the free space that a machine needs if its database file has this size."""
        later_bytes = max(self.temporary_bytes, self.used_bytes_max - file_bytes)
        return int(PAGE_OVERHEAD * (self.wal_bytes + later_bytes))


def _pragma(connection: LockedConnection, name: str) -> int:
    return int(connection.rows(f"PRAGMA main.{name}")[0][0])


def file_bytes(connection: LockedConnection) -> int:
    """Return the size of the database, including the connection's uncommitted changes."""
    return _pragma(connection, "page_count") * _pragma(connection, "page_size")


def used_bytes(connection: LockedConnection) -> int:
    """Return `file_bytes()` without the free pages."""
    pages = _pragma(connection, "page_count") - _pragma(connection, "freelist_count")
    return pages * _pragma(connection, "page_size")


def written_roots(program: Iterable[tuple[Any, ...]]) -> Iterator[int]:
    """Yield the root pages of the existing b-trees that a statement's bytecode changes."""
    for _, opcode, _, root, database, _, operand, *_ in program:
        if opcode == "OpenWrite" and database == _MAIN:
            # Older versions of SQLite show this operand in hexadecimal.
            flags = int(operand, 16) if isinstance(operand, str) else operand
            if not flags & _ROOT_IS_IN_REGISTER:
                yield root


def captured_step(connection: LockedConnection, operations: Iterable[Operation], size: int) -> Step:
    """Return a step for all captured rows. The applier changes them singly, without a journal."""
    rows_by_table = Counter(
        operation.table.name for operation in operations if isinstance(operation, Update | Delete)
    )
    btrees = connection.rows("SELECT rootpage, tbl_name FROM main.sqlite_master WHERE rootpage")
    rows_by_root = {root: rows_by_table[table] for root, table in btrees if table in rows_by_table}
    return Step(rows_by_root, size, has_journal=False)


def estimate(connection: LockedConnection, steps: Sequence[Step]) -> Need:
    """Return the need of a transaction that has been rolled back. This may read whole tables."""
    page_bytes = _pragma(connection, "page_size")
    used_before = used_bytes(connection)
    measure = cache(partial(_measure_btree, connection))

    def changed_bytes(rows_by_root: Mapping[int, float]) -> int:
        total = 0.0
        for root, rows in rows_by_root.items():
            btree_bytes, row_bytes = measure(root)
            total += min(btree_bytes, rows * (page_bytes + row_bytes))
        return int(min(total, used_before))

    all_rows: Counter[int] = Counter()
    journal_bytes = 0
    sort_bytes = 0
    for step in steps:
        all_rows.update(step.rows_by_root)
        step_bytes = max(changed_bytes(step.rows_by_root), -step.added_bytes)
        if step.has_journal:
            journal_bytes = max(journal_bytes, step_bytes)
        if step.sorts:
            sort_bytes = max(sort_bytes, step.added_bytes)
    # SQLite reuses the pages that it has freed last, so only the peak adds to the log. A rebuild
    # writes the new table, and then frees the old one.
    used_max = max(used_before, *(step.used_bytes for step in steps))
    freed_bytes = min(used_max - steps[-1].used_bytes, used_before)
    return Need(
        wal_bytes=used_max - used_before + max(freed_bytes, changed_bytes(all_rows)),
        temporary_bytes=journal_bytes + sort_bytes,
        used_bytes_max=used_max,
    )


def _measure_btree(connection: LockedConnection, root: int) -> tuple[int, float]:
    """Return the size of a b-tree and of its average row, or zeros if they are unknown."""
    names = connection.rows("SELECT name FROM main.sqlite_master WHERE rootpage = ?", (root,))
    if not names:
        return 0, 0
    try:
        ((size, cells),) = connection.rows(
            "SELECT pgsize, ncell FROM dbstat('main', 1) WHERE name = ?", names[0]
        )
    except sqlite3.OperationalError:  # A few builds of SQLite do not have `dbstat`.
        return 0, 0
    return size, size / max(cells, 1)
