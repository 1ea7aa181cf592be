"""Encode the journal incrementally, so that an oversized transaction is rejected early.

The journal stores complete rows, two per update, and can be much larger than the resulting log
entry. The capture triggers therefore call the `Packer` periodically, even in the middle of a
statement. The packer replaces the journal rows with their encoded operations, in the format of the
log entry, and tracks the total size. Small transactions are never packed.
"""

from __future__ import annotations

import sqlite3
import weakref
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from django.db import OperationalError

from raftdjango.backends.node_client import INTERRUPTED
from raftdjango.backends.sqlite3.capture.journal import operations
from raftdjango.backends.sqlite3.capture.triggers import DELETED, INSERTED, UNCAPTURED, PackedRows
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.entries import ChangeWhere
from raftdjango.formats.entries.packed import PackedOperations, pack
from raftdjango.utils import transaction_memory
from raftdjango.utils.allocator import release_free_memory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.capture.triggers import Capture, Journal
    from raftdjango.formats.entries import Operation
    from raftdjango.formats.entries.packed import Part

UNPACKED_BYTES_MAX = 1024 * 1024
"""Maximum number of bytes by which the journal may grow before it is packed.

A quarter of `TRANSACTION_BYTES_MAX` is used instead if that is smaller.
"""
CAPTURED_ROW_BYTES = 22
"""Approximate size of a captured update that changes no value."""


class PackingFailed(Exception):
    """Raised to abort a transaction that is too large or whose journal may be incomplete."""

    def __init__(self, cause: BaseException) -> None:
        self.cause = cause


def too_large(bytes_max: int) -> TransactionTooLarge:
    """Return the error for a transaction that exceeds the size limit before it is committed."""
    return TransactionTooLarge(
        f"The transaction exceeds RAFTDJANGO['TRANSACTION_BYTES_MAX'] ({bytes_max:,} bytes). "
        "Nothing was written. Split the work into smaller transactions."
    )


@contextmanager
def translating_memory_errors() -> Iterator[None]:
    """Turn a `MemoryError` into `TransactionTooLarge`. The block must not propose anything."""
    try:
        yield
    except MemoryError as error:
        raise TransactionTooLarge(
            "The transaction needs more memory than this process can allocate. Nothing was "
            "written. Split the work into smaller transactions, or use smaller values."
        ) from error


def check_memory(needed: int) -> None:
    """Raise `TransactionTooLarge` unless this machine has `needed` bytes of memory available."""
    spare = transaction_memory.spare_memory()
    if spare is not None and spare < needed:
        release_free_memory()  # What this process has freed still counts as used until then.
        spare = transaction_memory.spare_memory()
    if spare is not None and spare < needed:
        raise TransactionTooLarge(
            transaction_memory.describe_shortage("this machine", needed, spare)
        )


class Packer:
    """Packs the journal of one connection."""

    def __init__(self, capture: Capture, client: Callable[[], NodeClient]) -> None:
        self._capture = capture
        self._client = client
        self._is_writing = False
        self._is_packing = False
        self.failure: BaseException | None = None
        """The packing error to report from `run()`. The driver discards errors from callbacks."""
        self._is_large = False
        self._grown_bytes = 0
        """A lower bound for the size of all rows that a large transaction has journaled."""
        self._earlier_row_count = 0
        """Number of journal rows from previous statements. Tracked only in large transactions."""
        self._measured: tuple[int, int] | None = None
        """The position of the last row measured without packing, and the entry size so far."""
        self._on_growth: Callable[[], None] | None = None
        # Use a weak reference so that SQLite's callback does not keep the connection alive.
        capture.on_growth = self.callback(partial(Packer.check_growth, weakref.proxy(self)))

    @property
    def is_writing(self) -> bool:
        """Whether a write is running, so that any further write is nested in it."""
        return self._is_writing

    def callback(self, check: Callable[[], None]) -> Callable[[], bool]:
        """Return an SQLite callback that calls `check`. `run()` reports any exception."""
        checks = _checks(weakref.proxy(self), check)
        next(checks)
        return checks.__next__

    def run(self, write: Callable[[], None], on_growth: Callable[[], None] | None = None) -> None:
        """Execute a write and pack the captured rows, calling `on_growth` at each growth check.

        Raise `PackingFailed` if packing fails or if `on_growth` raises an exception.
        """
        if self._is_packing:  # This write must have been started by a signal handler.
            raise OperationalError(INTERRUPTED)
        if self._is_writing:  # This is a nested write from a user-defined SQL function.
            write()
            return
        self._measured = None
        self.failure = None
        if self._is_large:
            self._earlier_row_count = self._capture.length()
            self._is_large = self._earlier_row_count > 0
        try:
            self._is_writing = True
            self._on_growth = on_growth
            write()
        except sqlite3.Error:
            if self.failure is None:
                raise
        finally:
            self._is_writing = False
            self._on_growth = None
            failure = self.failure
            self.failure = None
        if isinstance(failure, MemoryError):
            raise failure
        if failure is not None:
            raise PackingFailed(failure)

    def append(self, changes: Iterable[Operation], spec_number: int, part_length: int = 1) -> None:
        """Add operations on one table to the end of the journal. Call this between statements.

        Raise `TransactionTooLarge` if the rows should be captured instead. Captured updates omit
        unchanged values, so operations that may be larger are limited to half of the entry.
        """
        capture = self._capture
        client = self._client()
        self._pack(capture.read())
        journal = capture.read()
        packed = list(journal.packed)
        size = journal.packed_bytes
        origins = frozenset({(spec_number, UNCAPTURED)})
        remaining = iter(changes)
        while batch := list(islice(remaining, part_length)):
            part = pack(batch, capture.positions, client.format_version())
            size += len(part.data)
            bytes_max = client.transaction_bytes_max
            if size > bytes_max or (size > bytes_max // 2 and _may_exceed_capture(batch[0], part)):
                raise too_large(bytes_max)
            packed.append(PackedRows(part, journal.length + 1, size, origins))
        if len(packed) > len(journal.packed):
            capture.replace_rows(packed)

    def operations(self, journal: Journal) -> Sequence[Operation]:
        """Return all operations in the journal, both packed and unpacked."""
        unpacked = tuple(operations(journal))
        if not journal.packed:
            return unpacked
        positions = dict(journal.positions)
        last_part = pack(unpacked, positions, self._client().format_version())
        return PackedOperations([*[rows.part for rows in journal.packed], last_part], positions)

    def check_growth(self) -> None:
        """Pack the journal if its growth since the last packing exceeds the threshold.

        This is called from the capture triggers. SQLite restores `last_insert_rowid()` and
        `changes()` when a trigger ends, so packing is invisible to the project's SQL.
        """
        if not self._is_writing:
            return  # In a `TestCase`, the triggers also fire for rows that are never replicated.
        try:
            self._is_packing = True
            if self._on_growth is not None:
                self._on_growth()
            threshold = min(UNPACKED_BYTES_MAX, self._client().transaction_bytes_max // 4)
            if self._capture.has_grown_by(threshold):
                self._check_memory_after(threshold)
                self._pack_or_measure()
        finally:
            self._is_packing = False

    def _check_memory_after(self, growth: int) -> None:
        """Stop a large transaction before it uses up the machine's memory.

        SQLite keeps every changed page in memory, so even a small log entry can take gigabytes.
        """
        self._grown_bytes = growth + (self._grown_bytes if self._is_large else 0)
        if self._grown_bytes > 2 * transaction_memory.UNCHECKED_BYTES:
            check_memory(transaction_memory.RESERVE_BYTES)

    def _pack_or_measure(self) -> None:
        """Pack the new rows, or only measure them if the statement may still affect them."""
        capture = self._capture
        if self._earlier_row_count and self._measured is None:
            self._pack(capture.read(until=self._earlier_row_count))
        self._is_large = True
        after, size = self._measured or (0, 0)
        journal = capture.read(after)
        if self._measured is None and not self._may_be_rewritten(journal):
            self._pack(journal)
            return
        if size == 0:
            size = journal.packed_bytes
        self._measured = (capture.length(), size + len(self._encode(journal, size).data))

    def _pack(self, journal: Journal) -> None:
        if not journal.rows:
            return
        part = self._encode(journal, journal.packed_bytes)
        packed_rows = PackedRows(
            part=part,
            last_seq=journal.length,
            cumulative_bytes=journal.packed_bytes + len(part.data),
            origins=frozenset(journal.origins(packed=False)),
        )
        self._capture.replace_rows([*journal.packed, packed_rows])

    def _encode(self, journal: Journal, preceding_bytes: int) -> Part:
        """Encode the unpacked rows. Raise `TransactionTooLarge` if the entry exceeds the limit."""
        client = self._client()
        part = pack(tuple(operations(journal)), self._capture.positions, client.format_version())
        if preceding_bytes + len(part.data) > client.transaction_bytes_max:
            raise too_large(client.transaction_bytes_max)
        return part

    def _may_be_rewritten(self, journal: Journal) -> bool:
        """Return whether the operations for these rows may depend on the rest of the statement.

        `journal.py` and `self_references.py` combine several journal rows that belong to
        the same update, so such rows cannot be packed until the statement has finished.
        """
        if self._capture.guard.replace_clause is not None:
            return True
        spec_numbers = {
            spec_number for spec_number, op, _ in journal.rows if op not in {INSERTED, DELETED}
        }
        specs = [
            journal.specs[spec_number]
            for spec_number in spec_numbers
            if spec_number in journal.specs
        ]
        return any(spec.has_actions or spec.update_of is not None for spec in specs)


def _may_exceed_capture(operation: Operation, part: Part) -> bool:
    """Return whether an operation, encoded as `part`, may be larger than its captured rows."""
    if type(operation) is not ChangeWhere:
        return False
    return len(part.data) > CAPTURED_ROW_BYTES * (operation.expected_rows or 0)


def _checks(packer: Packer, check: Callable[[], None]) -> Iterator[bool]:
    """Call `check` on each iteration, and yield whether the call failed.

    This is a generator so that execution always resumes inside the `try` block. A signal that
    arrives while SQLite is running is handled at the next Python instruction. In a regular
    function, that instruction would precede the `try` block, and the driver would discard any
    exception raised by the signal handler.
    """
    has_failed = False
    while True:
        try:
            while True:
                yield has_failed
                has_failed = False
                check()
        except GeneratorExit:
            return
        except BaseException as error:
            packer.failure = error
            has_failed = True
