"""Encodes the journal as it grows, and so refuses a transaction as soon as it is too large.

The journal holds whole rows, two for each update, and may be far larger than the entry. So the
capture triggers call the `Packer` now and then, also in the middle of a statement. It replaces the
journal's rows by their operations as the entry will carry them, and adds up the sizes. A small
transaction never gets that far.
"""

from __future__ import annotations

import sqlite3
import weakref
from typing import TYPE_CHECKING

from django.db import OperationalError

from raftdjango.backends.sqlite3.capture.journal import operations
from raftdjango.backends.sqlite3.capture.triggers import DELETED, INSERTED, PackedRows
from raftdjango.client import INTERRUPTED
from raftdjango.entries.packed import PackedOperations, pack
from raftdjango.exceptions import TransactionTooLarge

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.triggers import Capture, Journal
    from raftdjango.client import NodeClient
    from raftdjango.entries import Operation
    from raftdjango.entries.packed import Part

UNPACKED_BYTES_MAX = 1024 * 1024
"""The journal is packed once it has grown by so much, or by a quarter of a smaller size limit."""


class PackingFailed(Exception):
    """The transaction must end: it is too large, or its journal may lack rows."""

    def __init__(self, cause: BaseException) -> None:
        self.cause = cause


def too_large(bytes_max: int) -> TransactionTooLarge:
    """Return the error for a transaction that is refused before its commit."""
    return TransactionTooLarge(
        f"The transaction has grown beyond RAFTDJANGO['TRANSACTION_BYTES_MAX'], which is "
        f"{bytes_max:,}. Nothing was written. Split it into several."
    )


class Packer:
    """Packs the journal of one connection."""

    def __init__(self, capture: Capture, client: Callable[[], NodeClient]) -> None:
        self._capture = capture
        self._client = client
        self._is_writing = self._is_packing = False
        self.failure: BaseException | None = None
        """The error with which `run()` is to end. The driver would swallow it if it were raised."""
        self._is_large = False
        self._earlier_rows = 0
        """How many rows earlier statements have written. Only a large transaction counts them."""
        self._measured: tuple[int, int] | None = None
        """The last row that was measured but stays unpacked for now, and the entry's size then."""
        looks = _looks(weakref.proxy(self))  # SQLite's reference must not keep the connection.
        next(looks)
        capture.on_growth = looks.__next__

    def run(self, write: Callable[[], None]) -> None:
        """Execute a write, and pack what it captures. This may raise `PackingFailed`."""
        if self._is_packing:  # Only a signal handler gets here.
            raise OperationalError(INTERRUPTED)
        if self._is_writing:  # One of the project's SQL functions writes.
            write()
            return
        self._measured = self.failure = None
        if self._is_large:
            self._earlier_rows = self._capture.length()
            self._is_large = self._earlier_rows > 0
        try:
            self._is_writing = True
            write()
        except sqlite3.Error:
            if self.failure is None:
                raise
        finally:
            self._is_writing = False
            failure, self.failure = self.failure, None
        if failure is not None:
            raise PackingFailed(failure)

    def operations(self, journal: Journal) -> Sequence[Operation]:
        """Return all operations of a transaction's journal."""
        rest = tuple(operations(journal))
        if not journal.packed:
            return rest
        positions = dict(journal.positions)
        last = pack(rest, positions, self._client().format_version())
        return PackedOperations([*[each.part for each in journal.packed], last], positions)

    def look(self) -> None:
        """Pack the journal if that is due.

        The triggers call this. SQLite restores `last_insert_rowid()` and `changes()` after a
        trigger, so the project's SQL does not notice the packing.
        """
        if not self._is_writing:
            return  # In a `TestCase`, the triggers also fire for rows that stay.
        try:
            self._is_packing = True
            step = min(UNPACKED_BYTES_MAX, self._client().transaction_bytes_max // 4)
            if self._capture.has_grown_by(step):
                self._pack_or_measure()
        finally:
            self._is_packing = False

    def _pack_or_measure(self) -> None:
        capture = self._capture
        if self._earlier_rows and self._measured is None:
            self._pack(capture.read(until=self._earlier_rows))
        self._is_large = True
        after, size = self._measured or (0, 0)
        journal = capture.read(after)
        if self._measured is None and not self._may_be_rewritten(journal):
            self._pack(journal)
        else:
            size = size or journal.packed_bytes
            self._measured = capture.length(), size + len(self._encode(journal, size).data)

    def _pack(self, journal: Journal) -> None:
        if journal.entries:
            part = self._encode(journal, journal.packed_bytes)
            size = journal.packed_bytes + len(part.data)
            rows = PackedRows(part, journal.length, size, frozenset(journal.origins(packed=False)))
            self._capture.replace_rows([*journal.packed, rows])

    def _encode(self, journal: Journal, size: int) -> Part:
        """Encode the unpacked rows, unless they are too large together with `size` bytes."""
        client = self._client()
        part = pack(tuple(operations(journal)), self._capture.positions, client.format_version())
        if size + len(part.data) > client.transaction_bytes_max:
            raise too_large(client.transaction_bytes_max)
        return part

    def _may_be_rewritten(self, journal: Journal) -> bool:
        """Return whether the meaning of these rows may depend on the rest of their statement.

        `assigned_columns.py` and `self_references.py` relate the rows of one update to each other.
        """
        return self._capture.guard.replace_clause is not None or any(
            spec.has_actions or spec.update_of is not None
            for number in {at for at, op, _ in journal.entries if op not in {INSERTED, DELETED}}
            if (spec := journal.specs.get(number or 0))
        )


def _looks(packer: Packer) -> Iterator[bool]:
    """Call `look()` for each item that is taken, and yield whether it has failed.

    A signal that arrives while SQLite works is handled at Python's next instruction. In a function
    that would be before its `try`, so the driver would swallow the handler's exception.
    """
    has_failed = False
    while True:
        try:
            while True:
                yield has_failed
                has_failed = False
                packer.look()
        except GeneratorExit:
            return
        except BaseException as error:
            packer.failure, has_failed = error, True
