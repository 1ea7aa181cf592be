"""Keys for statements that leave them to SQLite.

Where Django does, by a parameter that is NULL, the worker puts a leased key in its place.  Other SQL has
SQLite choose:

SQLite counts on from the largest key that a table has or had.  So its counter is raised first, in the
transaction that the statement runs in and that undoes it, to right before a block of keys that the
node has leased and that lies behind all that is in use: what SQLite chooses next is of that block.  How many
keys a statement needs is read in its text where that lists rows without keys.  Where a query gives them,
or some have keys of their own, the statement is executed, the keys chosen are counted, and it is undone
and executed again if there were any.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import OperationalError

from raftdjango.backends.sqlite3.statements.facts import ANY_TABLE
from raftdjango.backends.sqlite3.statements.inserts import Key, is_null, read_insert, read_keys
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, NotReplicable
from raftdjango.writeset.chosen_keys import NO_KEYS_LEFT, with_remedy
from raftdjango.writeset.rows import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.base import DatabaseWrapper
    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.backends.sqlite3.transactions.block import Block
    from raftdjango.backends.sqlite3.transactions.local import LocalTransaction
    from raftdjango.backends.sqlite3.transactions.locked import LockedConnection
    from raftdjango.backends.sqlite3.transactions.script import Statement

BLOCK_MIN, BLOCK_MAX = 16, 1024
"""Keys that a block sets aside for a table at a time, unless one statement needs more: twice as many
each time."""
EXPECTED_MAX = 10
"""Keys that a block asks for at once because the one before it took so many."""
FAR_ABOVE = 2**52
"""Where rows are counted that SQLite chooses keys for."""
LEASED_MAX = 2**20
"""More keys at a time no node gives."""
LEASE_IN_TURN_S = 1.0
"""How long a block waits for keys in a turn or a migration: it does not give way for the lease to be applied,
and other keys will do, since nothing else is written.  Other blocks wait for half of `COMMIT_TIMEOUT_S`."""
_COUNTER = "max(CAST(seq AS INTEGER)) FROM main.sqlite_sequence"
"""What SQLite makes of a counter, which users may have written."""
_ALIASES = frozenset({"rowid", "oid", "_rowid_"})
"""SQLite's own names of the key, where no column has them."""


class Keyless(NamedTuple):
    """A statement that may have SQLite choose keys."""

    spec: TableSpec
    rows: int | None
    """That it writes at most, all without a key; None if it has to be executed to know."""
    places: Sequence[int] = ()
    """Of the parameters that are NULL in place of keys: where one has all keys so, as Django does."""


def read_keyless(
    sql: str, params: Any, *, many: bool, spec_of: Callable[[str], TableSpec]
) -> Keyless | None:
    """Whether SQLite may choose keys of an AUTOINCREMENT table for it."""
    insert = read_insert(sql)
    if insert is None:
        return None
    try:
        spec = spec_of(insert.table)
    except NotReplicable:
        return None
    if spec.rowid_key is None:
        return None
    columns = insert.columns or tuple(name.lower() for name in spec.table.columns)
    place = _place_of_key(spec, columns)
    keys = read_keys(sql, insert, place, len(columns))
    executions = params if many else [params]
    if keys is None:
        found: Keyless | None = Keyless(spec, None)
    elif place is None:
        found = Keyless(spec, len(keys) * len(executions))
    else:
        found = _with_keys(spec, keys, executions)
    # Without AUTOINCREMENT, nothing can be said to SQLite of the keys that it chooses.
    return found if spec.autoincrement or (found and found.places) else None


def _place_of_key(spec: TableSpec, columns: Sequence[str]) -> int | None:
    assert spec.rowid_key is not None
    own = {name.lower() for name in spec.table.columns}
    names = {spec.rowid_key.lower(), *(_ALIASES - own)}
    return next((place for place, name in enumerate(columns) if name in names), None)


def _with_keys(spec: TableSpec, keys: Sequence[Key], executions: Sequence[Any]) -> Keyless | None:
    """The same where rows list a key, which may be NULL."""
    null = {is_null(key, params) for params in executions for key in keys}
    if null <= {False}:
        return None
    if null == {True}:
        places = [key for key in keys if type(key) is int]
        if len(executions) > 1 or len(places) < len(keys):
            places = []
        return Keyless(spec, len(keys) * len(executions), places)
    return Keyless(spec, None)


def filled_by_triggers(transaction: LocalTransaction, statement: Statement) -> list[TableSpec]:
    """AUTOINCREMENT tables into which triggers of the project's may insert rows for a statement."""
    capture, block = transaction.capture, transaction.block
    filled = capture.project.filled
    if not filled:
        return []
    first = next(iter(statement.params), ()) if statement.many else statement.params
    with transaction.undisturbed():
        keep = not block.schema_changed
        written = transaction.facts.of(statement.driver_sql(), first or (), keep=keep).written
        if ANY_TABLE not in written:
            filled = filled.intersection(name.lower() for name in written)
        specs = [capture.spec(name) for name in sorted(filled)]
    return [spec for spec in specs if spec.autoincrement and spec.rowid_key is not None]


def execute_with_triggers(
    connection: DatabaseWrapper,
    filled: Sequence[TableSpec],
    execute: Callable[[], None],
    undo: Callable[[], None],
) -> None:
    """Execute a statement whose triggers insert rows: one each, and if it were more, once again."""
    reservations = [Reservation(connection, Keyless(spec, 1)) for spec in filled]
    for reservation in reservations:
        reservation.reserve()
    execute()
    while not all(reservation.suffices for reservation in reservations):
        wanted = [reservation.taken for reservation in reservations]
        undo()
        for reservation, count in zip(reservations, wanted, strict=True):
            reservation.reserve(count)
        execute()


class Reservation:
    """The keys from which SQLite chooses for one statement.

    To be made and used in the transaction that the statement runs in, with the write lock.
    """

    def __init__(self, connection: DatabaseWrapper, keyless: Keyless) -> None:
        self._connection = connection
        self._replication = connection.replication
        self._keyless = keyless
        self._keys = range(0)

    def write_out(self, statement: Statement, execute: Callable[[], None]) -> None:
        """Execute a statement with keys in the places of its parameters that are NULL.

        There they stay for when it is run again, once the block's code may know them.
        """
        block, name, params = self._block, self._keyless.spec.name, statement.params
        keys = self._take(len(self._keyless.places))
        filled = list(params)
        for place, key in zip(self._keyless.places, keys, strict=True):
            filled[place] = key
        statement.params = tuple(filled)
        wrote = False
        try:
            execute()
            wrote = bool(statement.cursor.changed_rows or statement.cursor.rows)
        finally:
            if not wrote or block.alone is statement:
                statement.params = params
        at_hand = block.keys.get(name, range(0))
        if keys[-1] in at_hand:
            block.keys[name] = range(keys[-1] + 1, at_hand.stop)

    def _take(self, count: int) -> range:
        """`count` keys that no row has: of those that the block has left, else behind all that are seen here."""
        block, name = self._block, self._keyless.spec.name
        keys = self._at_hand(count)
        if len(keys) >= count and name not in block.keys_leased:
            return (
                keys  # Offered keys need no counting: the next block gets its own in the same way.
            )
        # At first as many as the last block took, then twice as many each time: what a block leaves is lost.
        size, above, replication = count, block.waiting_keys.get(name, 0), self._replication
        # One test's keys are not to depend on another's.
        counts = block.alone is None and not replication.nested.active
        taken = replication.keys_taken if counts else {}
        if name in block.keys_leased:
            expected = min(2 * block.keys_leased[name], BLOCK_MAX)
        else:
            expected = min(taken.pop(name, 0), EXPECTED_MAX)
        taken[name] = taken.get(name, 0) + count
        if not self._is_migrating:
            size = max(count, expected)
        while len(keys) < count:
            leased = self._lease(size, above)
            if not leased:
                keys = self._behind_all()
                break
            block.keys[name], block.keys_leased[name] = leased, size
            keys = self._unused(leased)
            if len(keys) < count:
                # Rows of its own with chosen keys lie in the way.
                above = self._last()
                size = max(size, above + 1 - leased.stop + count)
        if len(keys) < count:
            raise OperationalError(with_remedy(f"table {name} {NO_KEYS_LEFT}"))
        return keys[:count]

    def _at_hand(self, count: int) -> range:
        """Keys that need no request: those that the block has left, else one that the node offers."""
        block, name = self._block, self._keyless.spec.name
        if self._replication.has_changed_schema():
            return range(0)
        keys = block.keys.get(name, range(0))
        if not keys and count == 1 and name not in block.keys_chosen:
            key = self._replication.client.offered_key(name, after=block.schema_version)
            if key > block.waiting_keys.get(name, 0):
                keys = block.keys[name] = range(key, key + 1)  # Until a row has it.
        return self._unused(keys)

    def _unused(self, keys: range) -> range:
        """Those behind the last one that a row has, whose key the application chose."""
        if not keys:
            return keys
        last = largest_local_row(self._connection.connection, *self._place, keys.stop - 1)
        return range(max(keys.start, last + 1), keys.stop)

    def execute(self, execute: Callable[[], None]) -> None:
        """Execute a statement of which it is known how many keys it takes."""
        self.reserve()
        execute()

    def reserve(self, count: int | None = None) -> None:
        """Have SQLite choose from as many keys as are needed."""
        count = self._keyless.rows if count is None else count
        assert count is not None
        self._reserve(count)

    @property
    def suffices(self) -> bool:
        """Whether SQLite has chosen no other keys."""
        return self._last() < self._keys.stop

    @property
    def taken(self) -> int:
        """How many it has chosen."""
        return self._last() - self._keys.start + 1

    def execute_counted(self, execute: Callable[[], None], undo: Callable[[], None]) -> None:
        """Execute one that has to be executed to know, and then undone."""
        try:
            count = self._count(execute)
        except sqlite3.IntegrityError:
            raise
        except BaseException:
            undo()
            raise
        if count == 0:
            return
        undo()
        if count is None:
            self._choose_from(self._behind_all())
        else:
            self._reserve(count)
        try:
            execute()
        except sqlite3.IntegrityError:
            if self.suffices:
                raise
        if not self.suffices:
            # Chance had it write more.
            undo()
            self._choose_from(self._behind_all())
            execute()

    def _count(self, execute: Callable[[], None]) -> int | None:
        """Execute it, where what SQLite chooses lies far above; how many keys that were.

        None if that did not do, or if a row has a key of its own that lies above all others.
        """
        last = self._last()
        if last >= FAR_ABOVE:
            return None
        self._count_on_from(FAR_ABOVE)
        failure = None
        try:
            execute()
        except sqlite3.IntegrityError as error:
            if str(error).startswith("CHECK"):
                return None  # Perhaps because of these keys.
            failure = error
        raw = self._connection.connection
        chosen, own = self._last() - FAR_ABOVE, largest_local_row(raw, *self._place, FAR_ABOVE)
        if chosen:
            # The row that failed may have taken one as well.
            return chosen + (failure is not None) if own <= last else None
        self._count_on_from(max(own, last))
        if failure is not None:
            raise failure
        return 0

    def _reserve(self, count: int) -> None:
        """Have it choose from so many keys."""
        last = self._last()
        at_hand = self._block.raw_keys.get(self._keyless.spec.name, range(0))
        if last + 1 in at_hand and at_hand.stop - last - 1 >= count:
            self._keys = at_hand
            return
        known = self._block.raw_keys_known.get(self._keyless.spec.name)
        if known and known[0].start > last and len(known[0]) >= count:
            self._choose_from(known.pop(0))
            return
        if not self._replication.in_autocommit() and not self._is_migrating:
            count = max(count, BLOCK_MIN, min(2 * len(at_hand), BLOCK_MAX))
        keys = self._lease(count, last)
        # SQLite chooses none that lies below.
        self._choose_from(keys if len(keys) >= count and keys.start > last else self._behind_all())

    @property
    def _is_migrating(self) -> bool:
        """Migrations give the keys that stock Django would give: fixtures may name them."""
        return bool(self._replication.fence)

    def _last(self) -> int:
        """The largest key that the table has or had."""
        return largest_local_key(self._connection.connection, *self._place)

    @property
    def _place(self) -> tuple[str, str]:
        """Table and column."""
        spec = self._keyless.spec
        assert spec.rowid_key is not None
        return spec.name, spec.rowid_key

    def _choose_from(self, keys: range) -> None:
        self._count_on_from(keys.start - 1)
        name = self._keyless.spec.name
        self._block.raw_keys[name] = self._keys = keys
        self._block.keys.pop(name, None)  # They lie below, and later rows have higher keys.
        self._block.raw_keys_used.setdefault(name, []).append(keys)

    def _count_on_from(self, last: int) -> None:
        set_local_counter(self._connection, self._keyless.spec.name, last)

    @property
    def _block(self) -> Block:
        return self._replication.transaction.block

    def _lease(self, count: int, above: int) -> range:
        """Keys that the node gives, behind `above` if that is in use; none where it cannot."""
        name = self._keyless.spec.name
        if (
            self._replication.has_changed_schema()
            or name in self._block.keys_chosen  # The lease would come before them in the log.
            or count > LEASED_MAX
        ):
            return range(0)
        in_turn = self._replication.turn is not None or self._is_migrating
        try:
            return self._replication.client.lease_keys(
                name,
                count,
                timeout_s=LEASE_IN_TURN_S if in_turn else get_settings().commit_timeout_s / 2,
                after=self._block.schema_version,
                above=above,
                exact=self._is_migrating,
            )
        except ClusterUnavailable:
            return range(0)

    def _behind_all(self) -> range:
        """As many as there are: if another transaction is given some of them first, this is not committed."""
        return range(behind_all(self._connection, *self._place), INTEGER_MAX)


def behind_all(connection: DatabaseWrapper, table: str, column: str) -> int:
    """The first key behind all that the transaction's snapshot knows to be leased or used.

    If another transaction is given one from there on first, that is a conflict at commit.
    """
    replication, raw = connection.replication, connection.connection
    with replication.transaction.undisturbed():
        name = replication.capture.spec(table).name  # As it was declared, by which keys are leased.
        first = _next_local_key(raw, name, column)
        # The table may be another one by now than the name means on other connections.
        if not replication.has_changed_schema():
            replication.transaction.block.keys_chosen.setdefault(name, first)
    return first


def largest_local_key(raw: LockedConnection, table: str, column: str) -> int:
    """The largest key that a table has, or had with AUTOINCREMENT, as the snapshot knows."""
    largest = largest_local_row(raw, table, column, INTEGER_MAX)
    try:
        return max(largest, _number(raw, f"SELECT {_COUNTER} WHERE name = ?", table), 0)
    except sqlite3.OperationalError:
        if _number(raw, "SELECT count(*) FROM main.sqlite_master WHERE name = 'sqlite_sequence'"):
            raise
        return max(largest, 0)  # No table here is AUTOINCREMENT.


def largest_local_row(raw: LockedConnection, table: str, column: str, up_to: int) -> int:
    """The largest key of a row, up to that one."""
    name, key = _quote(table), _quote(column)
    return _number(
        raw, f"SELECT CAST(max({key}) AS INTEGER) FROM main.{name} WHERE {key} <= ?", up_to
    )


def set_local_counter(connection: DatabaseWrapper, table: str, last: int) -> None:
    """Have SQLite choose keys behind `last`, in the transaction that the connection is in."""
    replication = connection.replication
    raw = connection.connection
    # Outside of the transaction, which may have been rolled back meanwhile, it would be committed.
    with replication.transaction.undisturbed(), replication.capture.guard.unlocked():
        change = "UPDATE main.sqlite_sequence SET seq = ? WHERE name = ?"
        if not raw.execute(change, (last, table)).rowcount:
            change = "INSERT INTO main.sqlite_sequence (seq, name) VALUES (?, ?)"
            raw.execute(change, (last, table))


def _next_local_key(raw: LockedConnection, table: str, column: str) -> int:
    leased = _number(raw, "SELECT next_key FROM raftdjango_key WHERE table_name = ?", table)
    return max(largest_local_key(raw, table, column) + 1, leased, 1)


def _number(raw: LockedConnection, sql: str, *parameters: str | int) -> int:
    rows = raw.rows(sql, parameters)
    return (rows[0][0] or 0) if rows else 0


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
