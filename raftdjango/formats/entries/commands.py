"""The contents of log entries: commands, transaction operations and apply results.

All values are SQLite storage values rather than the Python values of model fields. As a result, the
applier does not need model classes, and nodes can run different versions of the project. A whole
row is a tuple of values in the order of `Table.columns`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from raftdjango.formats.entries.immutable import immutable
from raftdjango.formats.sql.values import Row, Value

FORMAT_VERSION = 9
"""The highest format version that this release supports (see docs/internals/formats.md)."""
MEMBERS_FORMAT_VERSION = 3
"""The format version that adds `ChangeMember`, `TransferLeadership` and the members' roles."""

RESTORE_FORMAT_VERSION = 4
"""The format version that adds `Restore` and `Compare`."""

WHERE_FORMAT_VERSION = 5
"""The format version that adds `ChangeWhere` and allows one message to encode many operations."""

STAGED_FORMAT_VERSION = 6
"""The format version that adds chunked inserts: `Stage`, `InsertStaged` and `Unstage`."""
STAGED_COLUMNS_MAX = 64
STAGED_BYTES_MAX = 512 * 1024 * 1024
"""Maximum size of a `Stage` command. The limit ensures that SQLite can store every staged row."""

EXACT_FORMAT_VERSION = 7
"""The first format version in which the applier matches SQLite's behavior more closely.

The change affects triggers that ignore or replace rows, as well as the case sensitivity of names.
"""

REJECT_FORMAT_VERSION = 8
"""The format version that adds `Reject`.

From this version on, an error caused by the limits of a particular SQLite build is treated as a
fault of that node rather than as the entry's apply result.
"""

EVENTS_FORMAT_VERSION = 9
"""The format version that adds `Subscribe`."""


@immutable
class Table:
    """The description of a table in a write-set: its replicated columns and its primary key."""

    name: str
    columns: tuple[str, ...]
    """The columns that are neither hidden nor generated, in the order of the schema."""
    key: tuple[int, ...]
    """The positions in `columns` of the primary key columns, in key order. This is never empty."""

    def key_of(self, row: Row) -> Row:
        """Return the primary key of a whole row."""
        if len(self.key) == 1:  # This is four times as fast, and runs for every captured row.
            return (row[self.key[0]],)
        return tuple([row[position] for position in self.key])


@immutable
class Insert:
    """A row that the transaction inserted."""

    table: Table
    row: Row


@immutable
class Update:
    """A row that the transaction updated. If `changes` is empty, only `before` is validated."""

    table: Table
    key: Row
    before: bytes
    """The `row_digest()` of the whole row before the update. A mismatch is a conflict."""
    changes: tuple[tuple[int, Value], ...]
    """(position in `table.columns`, new value) pairs."""


@immutable
class Delete:
    """A row that the transaction deleted. `before` is validated in the same way as for `Update`."""

    table: Table
    key: Row
    before: bytes


@immutable
class ValidatedRead:
    """A row that a legacy client read with `select_for_update()`. Any change is a conflict."""

    table: Table
    key: Row
    before: bytes
    """The `row_digest()` of the row, or empty if the row must not exist."""


@immutable
class Pins:
    """The `random()` seed and the value of `'now'` that all nodes use to execute a statement."""

    random_seed: bytes
    now: str
    """The time in UTC, as `YYYY-MM-DD HH:MM:SS.SSS`."""


@immutable
class Statement:
    """SQL that every node executes, such as DDL or a table copy made by the schema editor."""

    sql: str
    parameters: Row
    pins: Pins


@immutable
class BlindInsert:
    """A single-row INSERT that the application process proposes without executing it first."""

    table: Table
    columns: tuple[int, ...]
    values: Row
    returning: tuple[int, ...] = ()
    """The positions in `table.columns` of the columns to return in the apply result."""
    returning_names: tuple[str, ...] = ()
    """The names of generated columns to return in the apply result, after those in `returning`."""
    expected_rows: int | None = None
    without_key: bool = False
    """True if `columns` omits the primary key.

    The applier then chooses a key that is greater than all used and leased keys.
    """


@immutable
class BlindUpdate:
    """An UPDATE by primary key that sets constants. It is proposed without being executed first."""

    table: Table
    keys: tuple[Row, ...]
    changes: tuple[tuple[int, Value], ...]
    expected_rows: int | None = None
    """The row count already reported to the application. A different count is a conflict."""


@immutable
class BlindDelete:
    """A DELETE by primary key that the application process proposes without executing it first."""

    table: Table
    keys: tuple[Row, ...]
    expected_rows: int | None = None


@immutable
class ChangeWhere:
    """An UPDATE or DELETE of all rows that match a condition, which each node evaluates itself."""

    table: Table
    columns: tuple[int, ...]
    """The positions in `table.columns` of the columns that an UPDATE sets. Empty for a DELETE."""
    sql: str
    """The SQL after the table name (`SET ... WHERE ...`).

    It must be accepted by `parse_deterministic_change()`, or be one of the fixed statements in
    `cache/blind.py`.
    """
    parameters: Row
    expected_rows: int | None = None


@immutable
class InsertStaged:
    """An insert of `count` rows, numbered from `first`, that were stored by `Stage` commands."""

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
    """A query that a legacy serializable transaction ran before writing to the queried tables."""

    sql: str
    """The SQL text, with positional parameters, as accepted by `is_deterministic_query()`."""
    parameters: Row
    columns: int
    """The number of columns in the result."""
    row_count: int
    digest: bytes
    """The `rows_digest()` of the result."""
    tables: tuple[str, ...]
    """The tables that the query reads. This is never empty.

    The applier executes the query again only if one of these tables has changed.
    """


@immutable
class Reads:
    """The read set of a transaction, which the applier validates before the first operation."""

    log_index: int
    """The index of the last entry in the transaction's snapshot."""
    tables: tuple[str, ...]
    """The tables that must be unchanged since `log_index`. An empty name means all tables."""
    queries: tuple[Query, ...]
    """The queries that must still return the same result."""


@immutable
class WriteSet:
    """The operations of one transaction, in execution order."""

    schema_version: int
    """The index of the last entry with a `Statement`, as of the transaction's snapshot."""
    operations: Sequence[Operation]
    """The operations, as a tuple or, for a large write-set, as `PackedOperations`."""
    foreign_keys_off: bool = False
    """True if foreign keys were not enforced, as is the case in Django's schema editor."""
    expected_digest: bytes = b""
    """A digest of all tables that the transaction wrote to. Only set by tests in verify mode."""
    reads: Reads | None = None
    """The reads to validate, if any. Changed rows are validated regardless of this field."""
    fence: bytes = b""
    """An optional fencing token.

    If it is set, the write-set is applied only if the migration lock's holder has this id.
    """


@immutable
class Stage:
    """Store one chunk of a large insert for a later write-set. Rows are numbered from `first`."""

    first: int
    rows: tuple[Row, ...]


@immutable
class Unstage:
    """Delete staged rows."""

    first: int
    count: int


@immutable
class KeyLease:
    """Reserve `count` auto-increment primary keys for a table."""

    table: str
    count: int


@immutable
class Barrier:
    """A no-op command. Reads wait until it is applied to ensure that the node is up to date."""


@immutable
class FormCluster:
    """The first command of a new cluster, which records the cluster's id and initial members."""

    cluster_id: bytes
    group: str
    nodes: tuple[tuple[str, str], ...]
    """A sorted sequence of (node id, URL) pairs."""


@immutable
class BindIncarnation:
    """Permanently bind a node id to an incarnation, which is the random id of a data directory."""

    node_id: str
    incarnation: bytes


@immutable
class MigrationLock:
    """Acquire the group's migration lock until the cluster time `until_ms`, or release it."""

    holder: bytes
    until_ms: int
    release: bool = False
    renew: bool = False
    """If true, grant the lock only if no other holder has acquired it in the meantime.

    Without this check, a holder could lose the lock and regain it without noticing.
    """


@immutable
class RaiseFormatVersion:
    """Raise the cluster's format version from this entry on. The version is never lowered."""

    format_version: int


def member_id(name: str, incarnation: bytes) -> str:
    """Return the Raft id for a machine that joins the cluster.

    A machine that has lost its disk has also lost its record of past votes, so it must rejoin as a
    new Raft member even though it keeps its name. The members that bootstrapped the cluster use
    their plain names as ids.
    """
    return f"{name}@{incarnation[:4].hex()}"


def member_name(member: str) -> str:
    """Return the machine name, as used in the `NODES` setting, for a member id."""
    return member.partition("@")[0]


class MemberRole(IntEnum):
    """The intended role of a member. The values are part of the stored format."""

    UNCHANGED = 0
    """An existing member keeps its role, and a new member becomes a voter."""
    VOTER = 1
    OBSERVER = 2
    """The member replicates the data but does not vote."""
    LEAVING = 3
    """The leader should remove the member from the Raft configuration."""
    GONE = 4
    """The member has been removed, so the applier deletes its row."""
    EXPECTED = 5
    """The named machine is not a member yet, but is allowed to join without the `--join` option."""


@immutable
class ChangeMember:
    """Update a row of the member table. Empty fields leave the stored values unchanged."""

    node_id: str
    """The member's Raft id (see `member_id()`)."""
    url: str = ""
    incarnation: bytes = b""
    role: MemberRole = MemberRole.UNCHANGED


@immutable
class TransferLeadership:
    """Ask the current leader to transfer leadership to the member `to`."""

    to: str


@immutable
class Restore:
    """Replace the contents of the database with a file that was uploaded to the members.

    The system tables are preserved. A node that does not have the file downloads a snapshot from
    another member instead.
    """

    digest: bytes
    """The SHA-256 digest of the file, which the members use to identify it."""


@immutable
class Compare:
    """Make the nodes compare their databases as of this entry."""


@immutable
class Reject:
    """Reject the earlier entry at `index`, which all members have promised not to apply.

    Nodes look ahead in the log for this command, because their appliers cannot get past the
    rejected entry (see `node/raft/stuck/`).
    """

    index: int
    reason: str
    """The message for the rejected entry's apply result."""
    lost: tuple[str, ...] = ()
    """The members that an operator declared lost.

    They have not promised to skip the rejected entry, and will be removed from the cluster.
    """


@immutable
class Subscribe:
    """Create or renew a reader's subscription to the row changes of a table."""

    table: str
    reader: str
    """The name of the subscribing task, or "" for the subscription that all watchers share."""
    parents: tuple[tuple[str, str, str], ...] = ()
    """The parent tables that this table extends, as in Django's multi-table inheritance.

    Each item is a tuple of (child table, link column, parent table).
    """
    sent: tuple[int, int] = (0, 0)
    """The first change that the reader still needs, as (log index, position within the entry)."""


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
    | TransferLeadership
    | Restore
    | Compare
    | Reject
    | Subscribe
)


@immutable
class Command:
    """The payload of a COMMAND log entry."""

    proposal_id: bytes
    expires_at_ms: int
    """The cluster time after which the command fails with `EXPIRED`, or 0 if it never expires."""
    body: Body


class ApplyResultKind(IntEnum):
    """The kind of an apply result. The values are part of the stored format."""

    APPLIED = 1
    CONFLICT = 2
    INTEGRITY_ERROR = 3
    """A blind write or another operation that was not checked in advance violated a constraint."""
    CONSTRAINT_CONFLICT = 4
    """A constraint was satisfied in the original transaction but failed in the applier."""
    EXPIRED = 5
    OPERATIONAL_ERROR = 6
    """A statement failed in the same way on every node."""


@immutable
class ApplyResult:
    """The result of applying a command. Every node computes the same result."""

    kind: ApplyResultKind
    table: str = ""
    key: Row = ()
    message: str = ""
    """The error message.

    For a constraint violation, this is SQLite's message, such as `UNIQUE constraint failed:
    app_model.field`.
    """
    row_count: int = 0
    """The number of rows changed by the last blind write or statement."""
    rows: tuple[Row, ...] = ()
    """The values returned by blind inserts, with one row per insert, in order."""
    first_key: int = 0
    """The first key in the range that a `KeyLease` reserved."""
    granted: bool = False
    """Whether a `MigrationLock` command succeeded in acquiring, renewing or releasing the lock."""
