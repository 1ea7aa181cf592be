"""The contents of log entries: commands, the operations of a transaction, and verdicts.

Values are SQLite's storage values, never the Python objects of models. So the applier needs no
model classes, and nodes may run different versions of the project. A whole row is a tuple in the
order of `Table.columns`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from raftdjango.entries.immutable import immutable
from raftdjango.sql.values import Row, Value

FORMAT_VERSION = 9
"""The highest cluster level that this release knows. docs/internals/formats.md lists the levels."""
MEMBERS_FORMAT_VERSION = 3
"""The level that adds `ChangeMember`, `HandOver` and the column `role` of the member table."""

RESTORE_FORMAT_VERSION = 4
"""The level that adds `Restore` and `Compare`."""

WHERE_FORMAT_VERSION = 5
"""The level that adds `ChangeWhere`, and the encoding of many operations as one message."""

STAGED_FORMAT_VERSION = 6
"""The level that adds large inserts in pieces: `Stage`, `InsertStaged` and `Unstage`."""
STAGED_COLUMNS_MAX = 64
STAGED_BYTES_MAX = 512 * 1024 * 1024
"""The size limit of one `Stage`, which ensures that SQLite can store each of its rows."""

EXACT_FORMAT_VERSION = 7
"""The level from which the applier follows SQLite exactly in two respects.

They are the letter case of names, and triggers that ignore or replace rows.
"""

REJECT_FORMAT_VERSION = 8
"""The level that adds `Reject`, and from which a limit of one build of SQLite is no verdict."""

EVENTS_FORMAT_VERSION = 9
"""The level that adds `Subscribe`."""


@immutable
class Table:
    """A table as operations refer to it: its replicated columns and its primary key."""

    name: str
    columns: tuple[str, ...]
    """The columns that are neither hidden nor generated, in the order of the schema."""
    key: tuple[int, ...]
    """The positions in `columns` of the primary key, in the key's order. There is at least one."""

    def key_of(self, row: Row) -> Row:
        """Return the primary key of a whole row."""
        return tuple([row[position] for position in self.key])


@immutable
class Insert:
    """A row that the transaction inserted."""

    table: Table
    row: Row


@immutable
class Update:
    """A row that the transaction updated. With no changes, the applier only checks `before`."""

    table: Table
    key: Row
    before: bytes
    """The `row_digest()` of the whole row before the update. Any other row is a conflict."""
    changes: tuple[tuple[int, Value], ...]
    """Pairs of a position in `table.columns` and the new value."""


@immutable
class Delete:
    """A row that the transaction deleted. `before` is checked as in `Update`."""

    table: Table
    key: Row
    before: bytes


@immutable
class ValidatedRead:
    """A row that a legacy worker read with `select_for_update()`, and that must be unchanged."""

    table: Table
    key: Row
    before: bytes
    """The `row_digest()` of the row, or empty if the row must not exist."""


@immutable
class Pins:
    """The seed for `random()` and the time of `'now'` that all nodes use for one statement."""

    random_seed: bytes
    now: str
    """The time in UTC, as `YYYY-MM-DD HH:MM:SS.SSS`."""


@immutable
class Statement:
    """SQL that every node executes, such as DDL or the schema editor's copying of a table."""

    sql: str
    parameters: Row
    pins: Pins


@immutable
class BlindInsert:
    """An INSERT of one row that the worker sends without executing it."""

    table: Table
    columns: tuple[int, ...]
    values: Row
    returning: tuple[int, ...] = ()
    """The positions in `table.columns` of the columns whose values the verdict returns."""
    returning_names: tuple[str, ...] = ()
    """The names of generated columns whose values the verdict returns after those of `returning`.
    """
    expected_rows: int | None = None
    without_key: bool = False
    """Whether `columns` lacks the key. The applier then chooses one above all used and leased keys.
    """


@immutable
class BlindUpdate:
    """An UPDATE by primary key with plain values that the worker sends without executing it."""

    table: Table
    keys: tuple[Row, ...]
    changes: tuple[tuple[int, Value], ...]
    expected_rows: int | None = None
    """The row count that the application has already been given. Any other count is a conflict."""


@immutable
class BlindDelete:
    """A DELETE by primary key that the worker sends without executing it."""

    table: Table
    keys: tuple[Row, ...]
    expected_rows: int | None = None


@immutable
class ChangeWhere:
    """An UPDATE or DELETE of all rows that meet a condition. Each node finds the rows itself."""

    table: Table
    columns: tuple[int, ...]
    """The positions in `table.columns` that an UPDATE sets. A DELETE has none."""
    sql: str
    """The text after the table's name, `SET ... WHERE ...`, as `repeatable_change()` accepts it."""
    parameters: Row
    expected_rows: int | None = None


@immutable
class InsertStaged:
    """An insert of `count` rows, numbered from `first`, that earlier `Stage` commands stored."""

    table: Table
    first: int
    count: int


Operation = (
    Insert
    | Update
    | Delete
    | ValidatedRead
    | Statement
    | BlindInsert
    | BlindUpdate
    | BlindDelete
    | ChangeWhere
    | InsertStaged
)


@immutable
class Query:
    """A query that a legacy serializable transaction ran before it wrote the query's tables."""

    sql: str
    """A query with positional parameters that `is_repeatable()` accepts."""
    parameters: Row
    columns: int
    """The number of columns in the result."""
    row_count: int
    digest: bytes
    """The `rows_digest()` of the result."""
    tables: tuple[str, ...]
    """The tables read, at least one. The applier repeats the query only if one of them has changed.
    """


@immutable
class Reads:
    """What a transaction has read. The applier checks it before the first operation."""

    log_index: int
    """The index of the last entry in the transaction's snapshot."""
    tables: tuple[str, ...]
    """The tables that must not have changed since `log_index`. "" stands for all tables."""
    queries: tuple[Query, ...]
    """The queries that must still give the same result."""


@immutable
class WriteSet:
    """The operations of one transaction, in the order in which they happened."""

    schema_version: int
    """The log index of the last entry with a `Statement` in the transaction's snapshot."""
    operations: Sequence[Operation]
    """A tuple, or `PackedOperations` if they are many."""
    foreign_keys_off: bool = False
    """Whether foreign keys were not enforced, as in Django's schema editor."""
    expected_digest: bytes = b""
    """The worker's digest of all tables that it wrote. Only the tests' verify mode sets it."""
    reads: Reads | None = None
    """The reads to check, if any. The applier checks the changed rows in either case."""
    fence: bytes = b""
    """If set, the write-set applies only while this holder has the migration lock."""


@immutable
class Stage:
    """Store one piece of a large insert for a later write-set, numbering its rows from `first`."""

    first: int
    rows: tuple[Row, ...]


@immutable
class Unstage:
    """Delete staged rows."""

    first: int
    count: int


@immutable
class KeyLease:
    """Reserve `count` auto-increment keys of a table."""

    table: str
    count: int


@immutable
class Barrier:
    """A command that changes nothing. A read waits for it to learn that the node is up to date."""


@immutable
class FormCluster:
    """The first command of the first leader, with the cluster's identity and initial members."""

    cluster_id: bytes
    group: str
    nodes: tuple[tuple[str, str], ...]
    """Sorted pairs of node id and URL."""


@immutable
class BindIncarnation:
    """Bind a node id for good to an incarnation, the random identifier of a data directory."""

    node_id: str
    incarnation: bytes


@immutable
class MigrationLock:
    """Take the group's migration lock until the cluster time `until_ms`, or release it."""

    holder: bytes
    until_ms: int
    release: bool = False
    renew: bool = False
    """Whether to grant the lock only if no other holder has had it in between.

    Otherwise a holder could lose the lock and regain it without noticing.
    """


@immutable
class RaiseFormatVersion:
    """Raise the cluster's level to `level` from this entry on, unless it is already as high."""

    level: int


def member_id(name: str, incarnation: bytes) -> str:
    """Return the id under which Raft knows a machine that joins the cluster.

    A machine that has lost its disk has forgotten its votes, so it must return as a new member
    under its old name. The members that bootstrapped the cluster use their plain names as ids.
    """
    return f"{name}@{incarnation[:4].hex()}"


def member_name(member: str) -> str:
    """Return the name in the setting `NODES` that belongs to a member id."""
    return member.partition("@")[0]


class MemberRole(IntEnum):
    """The role that a member is meant to have. The numbers are part of the format."""

    UNCHANGED = 0
    """An existing member keeps its role, and a new member becomes a voter."""
    VOTER = 1
    OBSERVER = 2
    """The member has the data but no vote."""
    LEAVING = 3
    """The leader is to remove the member from the Raft configuration."""
    GONE = 4
    """The member has been removed, and the applier deletes its row."""
    EXPECTED = 5
    """A machine of this name is not a member yet, but may join without `--join`."""


@immutable
class ChangeMember:
    """Change a member's row in the member table. Empty fields keep their values."""

    node_id: str
    """The member's id in Raft; see `member_id()`."""
    url: str = ""
    incarnation: bytes = b""
    role: MemberRole = MemberRole.UNCHANGED


@immutable
class HandOver:
    """Ask the current leader to transfer leadership to the member `to`."""

    to: str


@immutable
class Restore:
    """Replace the database's contents with those of a file that was uploaded to the members.

    The system tables are kept. A node that lacks the file fetches another member's database.
    """

    digest: bytes
    """The SHA-256 of the file, by which the members identify it."""


@immutable
class Compare:
    """Make every node compare its database, as of this entry, with those of the other nodes."""


@immutable
class Reject:
    """Reject the earlier entry at `index`, which all members have promised not to apply.

    Nodes read this command ahead of their appliers: see `node/raft/stuck/`.
    """

    index: int
    reason: str
    """The message of that entry's verdict."""
    lost: tuple[str, ...] = ()
    """The members that made no promise because an operator declared them lost. They are removed."""


@immutable
class Subscribe:
    """Have the changed rows of a table recorded for a reader, or renew that subscription."""

    table: str
    reader: str
    """The name of a task, or "" for all who watch the table."""
    parents: tuple[tuple[str, str, str], ...] = ()
    """The tables whose rows the table's rows extend, as those of an inherited model do.

    Each item names a child table, its column that holds the parent's key, and the parent table.
    """
    sent: tuple[int, int] = (0, 0)
    """The reader needs no change before this one: a log index, and a number within that entry."""


Body = (
    WriteSet
    | Stage
    | Unstage
    | KeyLease
    | Barrier
    | FormCluster
    | BindIncarnation
    | MigrationLock
    | RaiseFormatVersion
    | ChangeMember
    | HandOver
    | Restore
    | Compare
    | Reject
    | Subscribe
)


@immutable
class Command:
    """The content of a log entry of the kind COMMAND."""

    proposal_id: bytes
    expires_at_ms: int
    """The cluster time after which an entry with this command gets `EXPIRED`, or 0 for never."""
    body: Body


class ApplyResultKind(IntEnum):
    """How a command ended, which is the same on every node. The numbers are part of the format."""

    APPLIED = 1
    CONFLICT = 2
    INTEGRITY_ERROR = 3
    """An operation that the worker had not checked, such as a blind one, violated a constraint."""
    CONSTRAINT_CONFLICT = 4
    """A constraint that held in the worker's transaction failed when the entry was applied."""
    EXPIRED = 5
    OPERATIONAL_ERROR = 6
    """A statement failed, in the same way on every node."""


@immutable
class ApplyResult:
    """The result of applying a command."""

    kind: ApplyResultKind
    table: str = ""
    key: Row = ()
    message: str = ""
    """The reason. A constraint's is in SQLite's words: `UNIQUE constraint failed: app_model.field`.
    """
    row_count: int = 0
    """The number of rows that the last blind operation or statement changed.

    A legacy node that answers a key lease in advance puts here how many of its keys are certain,
    or 0 if all are.
    """
    rows: tuple[Row, ...] = ()
    """The values that blind inserts return, one row for each insert, in order."""
    first_key: int = 0
    """The first of the keys that a `KeyLease` has reserved."""
    granted: bool = False
    """Whether a `MigrationLock` has taken, renewed or released the lock."""
