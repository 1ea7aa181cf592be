"""The parts of a log entry's data: commands, a transaction's operations, verdicts.

Values are SQLite storage classes, never Python objects of models, so that applying needs no model
class and nodes may run different code.  A row is a tuple in the order of its `Table.columns`.
"""

from __future__ import annotations

from enum import IntEnum

from raftdjango.entries.immutable import immutable
from raftdjango.sql.values import Row, Value

LEVEL = 7
"""The highest that this release knows; docs/internals/formats.md has what came with which."""
MEMBERS_LEVEL = 3
"""From it on members can change: `ChangeMember`, `HandOver`, and the column `role` of the table of members."""

RESTORE_LEVEL = 4
"""From it on a file can become the state of the cluster, and databases are compared: `Restore`, `Compare`."""

WHERE_LEVEL = 5
"""From it on an UPDATE or DELETE may travel with its condition: `ChangeWhere`; and many rows as one part."""

STAGED_LEVEL = 6
"""From it on large inserts may travel in pieces: `Stage`, `InsertStaged`, `Unstage`."""
STAGED_COLUMNS_MAX = 64
STAGED_BYTES_MAX = 512 * 1024 * 1024

EXACT_LEVEL = 7
"""From it on the applier follows SQLite in the case of names, and in triggers that ignore or replace rows."""
"""Of a piece: SQLite must be able to store each of its rows."""


@immutable
class Table:
    """A table as operations mean it: columns that travel, and where the primary key is in them."""

    name: str
    columns: tuple[str, ...]
    """Neither hidden nor generated, in the order of the schema."""
    key: tuple[int, ...]
    """Positions in `columns`, in the order of the primary key; never empty."""

    def key_of(self, row: Row) -> Row:
        """The primary key of a whole row."""
        return tuple([row[position] for position in self.key])


@immutable
class Insert:
    """A row that was inserted."""

    table: Table
    row: Row


@immutable
class Update:
    """A row that was changed; with no changes it is a read that must still hold."""

    table: Table
    key: Row
    before: bytes
    """`row_digest` of the whole row as the transaction read it."""
    changes: tuple[tuple[int, Value], ...]
    """(position in `table.columns`, new value)."""


@immutable
class Delete:
    """A row that was deleted."""

    table: Table
    key: Row
    before: bytes


@immutable
class ValidatedRead:
    """A row that must still be as it was read (`select_for_update()`)."""

    table: Table
    key: Row
    before: bytes
    """`row_digest`, or empty: the row must be absent."""


@immutable
class Pins:
    """What `random()` and `'now'` mean while a statement is applied."""

    random_seed: bytes
    now: str
    """`YYYY-MM-DD HH:MM:SS.SSS`, UTC."""


@immutable
class Statement:
    """DDL, or the schema editor's own copying; rows otherwise travel as rows."""

    sql: str
    parameters: Row
    pins: Pins


@immutable
class BlindInsert:
    """An INSERT of a known row that was not executed locally."""

    table: Table
    columns: tuple[int, ...]
    values: Row
    returning: tuple[int, ...] = ()
    """Positions in `table.columns`... of the columns to answer."""
    returning_names: tuple[str, ...] = ()
    """Names of columns to answer that do not travel (generated ones); after `returning`."""
    expected_rows: int | None = None
    without_key: bool = False
    """The key is not among `columns`: the applier chooses it, behind all others."""


@immutable
class BlindUpdate:
    """An UPDATE by key with literal values that was not executed locally."""

    table: Table
    keys: tuple[Row, ...]
    changes: tuple[tuple[int, Value], ...]
    expected_rows: int | None = None
    """Rows that user code was told were changed; another count is a conflict."""


@immutable
class BlindDelete:
    """A DELETE by key that was not executed locally."""

    table: Table
    keys: tuple[Row, ...]
    expected_rows: int | None = None


@immutable
class ChangeWhere:
    """An UPDATE or DELETE of all rows that meet a condition, which each node finds by itself."""

    table: Table
    columns: tuple[int, ...]
    """Positions in `table.columns` of those that an UPDATE changes; none: a DELETE."""
    sql: str
    """`repeatable_change`: what follows the table's name, `SET ... WHERE ...`."""
    parameters: Row
    expected_rows: int | None = None


@immutable
class InsertStaged:
    """Rows that were inserted, and that a `Stage` has brought before."""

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
    """A query that a serializable transaction made before it wrote to any of the query's tables."""

    sql: str
    """It passes `is_repeatable()`, with positional parameters."""
    parameters: Row
    columns: int
    """How many it gives."""
    row_count: int
    digest: bytes
    """`rows_digest` of what it gave."""
    tables: tuple[str, ...]
    """Where none of them was changed since, it need not be made again; never empty."""


@immutable
class Reads:
    """All that a serializable transaction read, to be checked before its first operation."""

    log_index: int
    """The last entry that its snapshot showed."""
    tables: tuple[str, ...]
    """None of them may have been changed since.  "" stands for any table."""
    queries: tuple[Query, ...]
    """Each must give now what it gave then."""


@immutable
class WriteSet:
    """One transaction, in the order in which it happened."""

    schema_version: int
    """Log index of the last applied entry with a statement in it, on the snapshot captured."""
    operations: tuple[Operation, ...]
    foreign_keys_off: bool = False
    """As Django's schema editor has it."""
    expected_digest: bytes = b""
    """Verify mode of the tests: digest of all touched tables in the local transaction."""
    reads: Reads | None = None
    """None: the transaction is not serializable; rows that it changed are checked all the same."""
    fence: bytes = b""
    """Void unless this is the holder of the migration lock at the entry's place in the log."""


@immutable
class Stage:
    """A piece of a large insert: keep these rows, numbered from `first`, for a later write-set."""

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
    """Changes nothing; its place in the log is what matters."""


@immutable
class FormCluster:
    """The first leader's first command: the cluster's identity and initial configuration."""

    cluster_id: bytes
    group: str
    nodes: tuple[tuple[str, str], ...]
    """(node id, URL), sorted."""


@immutable
class BindIncarnation:
    """Binds a data directory's random incarnation to a node id, once for all."""

    node_id: str
    incarnation: bytes


@immutable
class MigrationLock:
    """Take (or release) the group's migration lock until a cluster time."""

    holder: bytes
    until_ms: int
    release: bool = False
    renew: bool = False
    """Only if no other has had it since: a former holder must not have it again unawares."""


@immutable
class RaiseLevel:
    """Have the cluster be of this level from here on, if it is of a lower one."""

    level: int


def member_id(name: str, incarnation: bytes) -> str:
    """What the consensus calls a machine that joins.

    A machine that lost its disk has forgotten what it voted, so it comes back as a new member under its old
    name.  Those that formed the cluster go by their names alone.
    """
    return f"{name}@{incarnation[:4].hex()}"


def member_name(member: str) -> str:
    """The name in `NODES` of a member of the consensus."""
    return member.partition("@")[0]


class MemberRole(IntEnum):
    """What the cluster wants of a member; the numbers are part of the format."""

    UNCHANGED = 0
    """A new member becomes a voter."""
    VOTER = 1
    OBSERVER = 2
    """It has the data and no vote."""
    LEAVING = 3
    """To be removed from the consensus."""
    GONE = 4
    """It was removed: its row is deleted."""
    EXPECTED = 5
    """No member yet: a machine of this name may join without being told to."""


@immutable
class ChangeMember:
    """Change what the cluster knows and wants of a member; what is empty stays as it is."""

    node_id: str
    """As the consensus has it, see `member_id`."""
    url: str = ""
    incarnation: bytes = b""
    role: MemberRole = MemberRole.UNCHANGED


@immutable
class HandOver:
    """Have the leader of the moment hand over leadership."""

    to: str


@immutable
class Restore:
    """From here on the database holds what a file does, which members were given before.

    The product's own tables stay.  A node that lacks the file takes a copy of another member's database.
    """

    digest: bytes
    """SHA-256 of the file, by which members know it."""


@immutable
class Compare:
    """Have every node compare its database, as of this entry, with the others'."""


Body = (
    WriteSet
    | Stage
    | Unstage
    | KeyLease
    | Barrier
    | FormCluster
    | BindIncarnation
    | MigrationLock
    | RaiseLevel
    | ChangeMember
    | HandOver
    | Restore
    | Compare
)


@immutable
class Command:
    """What an entry of kind COMMAND holds."""

    proposal_id: bytes
    expires_at_ms: int
    """Cluster time; an entry stamped later gets `EXPIRED`.  0: never."""
    body: Body


class VerdictKind(IntEnum):
    """The same on every node; the numbers are part of the format."""

    APPLIED = 1
    CONFLICT = 2
    INTEGRITY_ERROR = 3
    """A constraint, met by a blind operation or a deferred foreign key's own statement."""
    CONSTRAINT_CONFLICT = 4
    """A constraint that held locally did not hold at the entry's place in the log."""
    EXPIRED = 5
    OPERATIONAL_ERROR = 6
    """A statement failed, in the same way on every node."""


@immutable
class Verdict:
    """What applying a command came to."""

    kind: VerdictKind
    table: str = ""
    key: Row = ()
    message: str = ""
    """As SQLite words it: `UNIQUE constraint failed: app_model.field`."""
    row_count: int = 0
    """Of the last blind operation.  Of a lease foretold: how many of its keys are certain; 0: all."""
    rows: tuple[Row, ...] = ()
    """What blind inserts return, one row each, in order."""
    first_key: int = 0
    """Key lease: the first of the `count` keys."""
    granted: bool = False
    """Migration lock."""
