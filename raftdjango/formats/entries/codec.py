"""Encode commands and apply results as protobuf messages, using MessagePack for their rows.

A node rejects any entry that contains an unknown field or kind. If it skipped the unknown data
instead, its database would diverge from those of the other nodes.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries import operations, packed
from raftdjango.formats.entries.commands import (
    FORMAT_VERSION,
    STAGED_BYTES_MAX,
    STAGED_COLUMNS_MAX,
    WHERE_FORMAT_VERSION,
    ApplyResult,
    ApplyResultKind,
    Barrier,
    BindIncarnation,
    Body,
    ChangeMember,
    Command,
    Compare,
    FormCluster,
    KeyLease,
    MemberRole,
    MigrationLock,
    Operation,
    Query,
    RaiseFormatVersion,
    Reads,
    Reject,
    Restore,
    Stage,
    Subscribe,
    Table,
    TransferLeadership,
    Unstage,
    WriteSet,
)
from raftdjango.formats.entries.errors import MalformedCommand
from raftdjango.formats.entries.origins import Origin, encode_trailer, trailer_start
from raftdjango.formats.entries.packed import PackedOperations, Part
from raftdjango.formats.entries.rows import (
    COLUMNS_MAX,
    DIGEST_BYTES,
    PARAMETERS_MAX,
    pack_row,
    pack_rows,
    unpack_row,
    unpack_rows,
)
from raftdjango.formats.sql.determinism import is_deterministic_query
from raftdjango.formats.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

    M = TypeVar("M", bound=Message)

PROPOSAL_ID_BYTES_MAX = 64
# These two limits keep the cache of decoded commands within a few megabytes.
CACHED_BYTES_MAX = 4 * 1024
CACHED_COMMANDS_MAX = 512
LARGE_BYTES = 256 * 1024
"""Messages of at least this size are decoded and checked for unknown fields incrementally.

Smaller messages are checked by re-encoding them and comparing the bytes. For a large message, that
method is slower and blocks all other threads.
"""
FILE_DIGEST_BYTES = 32
PLAIN_RESULT_BYTES_MAX = 13
"""Maximum encoded size of a plain apply result, which has only a kind and a row count."""


def encode_command(
    command: Command, *, format_version: int = 0, origin: Origin | None = None
) -> bytes:
    """Encode a command. Pass the cluster's `format_version`, if known, to allow newer encodings."""
    if not 0 < len(command.proposal_id) <= PROPOSAL_ID_BYTES_MAX:
        raise ValueError(f"A proposal id must be between 1 and {PROPOSAL_ID_BYTES_MAX} bytes long.")
    message = pb.Command(proposal_id=command.proposal_id, expires_at_ms=command.expires_at_ms)
    trailer = encode_trailer(command.proposal_id, origin) if origin else b""
    body = command.body
    if not isinstance(body, WriteSet):
        _encode_non_write_set(body, message)
    elif type(body.operations) is PackedOperations:
        header = pb.WriteSet()
        _encode_without_operations(body, header, body.operations.tables)
        return packed.assemble_command(
            message.SerializeToString(),
            header.SerializeToString(deterministic=True),
            body.operations.parts,
            trailer,
        )
    else:
        positions_by_table: dict[Table, int] = {}
        run_length_min = (
            operations.RUN_LENGTH_MIN if format_version >= WHERE_FORMAT_VERSION else None
        )
        operations.encode_all(
            body.operations, message.write_set, positions_by_table, run_length_min=run_length_min
        )
        _encode_without_operations(body, message.write_set, positions_by_table)
    return message.SerializeToString(deterministic=True) + trailer


def decode_command(data: bytes) -> Command:
    """Decode the command of a log entry, or raise `MalformedCommand`.

    Small commands are cached because a node decodes each local proposal twice: once before it is
    appended to the log, and again when it is applied.
    """
    return _decode_cached(bytes(data)) if len(data) <= CACHED_BYTES_MAX else _decode(data)


def _decode(data: bytes) -> Command:
    parts: Sequence[memoryview] = ()
    if len(data) >= LARGE_BYTES:
        split = packed.split_command(data)
        if split is not None:
            data, parts = split
    message = _parse(pb.Command, data, "command")
    proposal_id = message.proposal_id
    if not 0 < len(proposal_id) <= PROPOSAL_ID_BYTES_MAX:
        raise MalformedCommand(
            f"The proposal id has an invalid length of {len(proposal_id)} bytes."
        )
    if message.expires_at_ms > INTEGER_MAX:
        raise MalformedCommand("The expiry time of the command is out of range.")
    kind = message.WhichOneof("body")
    if kind == "write_set":
        write_set = _decode_write_set(message.write_set, parts)
        return Command(proposal_id, message.expires_at_ms, write_set)
    return Command(proposal_id, message.expires_at_ms, _decode_non_write_set(kind, message))


_decode_cached = lru_cache(maxsize=CACHED_COMMANDS_MAX)(_decode)
"""Callers may share a cached command because commands are immutable."""


def _parse(message_class: type[M], data: bytes, description: str) -> M:
    """Parse a message. Raise `MalformedCommand` if it is invalid or has unknown fields."""
    try:
        message = message_class.FromString(data)
    except DecodeError:
        raise MalformedCommand(f"Could not decode the {description} ({len(data)} bytes).") from None
    if _has_unknown_fields(message, data):
        # The check may have discarded the unknown field, so parse the data again to find it.
        unknown_fields: Any = UnknownFieldSet(message_class.FromString(data))
        numbers = sorted({field.field_number for field in unknown_fields})
        location = f"field {numbers[0]}" if numbers else "in a nested message"
        raise MalformedCommand(
            f"The {description} contains a field that this release of raftdjango does not "
            f"recognize ({location}). It may have been written by a newer release. "
            "Upgrade this node."
        )
    return message


def _has_unknown_fields(message: Message, data: bytes) -> bool:
    """Return whether `message`, which was parsed from `data`, contains unknown fields.

    As a side effect, the unknown fields may be removed from `message`.
    """
    if len(data) >= LARGE_BYTES:
        return _scan_for_unknown_fields(message)
    message.DiscardUnknownFields()
    # A mismatch is not conclusive, because another encoder may write fields in a different order.
    is_same = message.SerializeToString() == data[: trailer_start(data)]
    return not is_same and _scan_for_unknown_fields(message.FromString(data))


def _scan_for_unknown_fields(message: Message) -> bool:
    if len(UnknownFieldSet(message)):
        return True
    for name, is_singular in _message_fields(message.DESCRIPTOR):
        if is_singular:
            if message.HasField(name) and _scan_for_unknown_fields(getattr(message, name)):
                return True
        elif any(map(_scan_for_unknown_fields, getattr(message, name))):
            return True
    return False


@lru_cache(maxsize=64)
def _message_fields(descriptor: Descriptor) -> tuple[tuple[str, bool], ...]:
    """Return the name of each message-typed field, and whether the field is singular."""
    return tuple(
        (field.name, field.has_presence)
        for field in descriptor.fields
        if field.message_type is not None and not field.message_type.GetOptions().map_entry
    )


def _encode_non_write_set(body: Body, message: pb.Command) -> None:
    if isinstance(body, KeyLease):
        message.key_lease.table = body.table
        message.key_lease.count = body.count
    elif isinstance(body, Stage):
        message.stage.first = body.first
        message.stage.rows = pack_rows(body.rows)
    elif isinstance(body, Unstage):
        message.unstage.first = body.first
        message.unstage.count = body.count
    elif isinstance(body, Subscribe):
        _encode_subscribe(body, message.subscribe)
    elif isinstance(body, Barrier):
        message.barrier.SetInParent()
    elif isinstance(body, MigrationLock):
        lock = message.migration_lock
        lock.SetInParent()
        lock.holder = body.holder
        lock.until_ms = body.until_ms
        lock.release = body.release
        lock.renew = body.renew
    else:
        _encode_cluster_command(body, message)


def _encode_subscribe(body: Subscribe, message: pb.Subscribe) -> None:
    message.table = body.table
    message.reader = body.reader
    message.sent_index, message.sent_number = body.sent
    for child, link, parent in body.parents:
        message.parents.add(child=child, link=link, parent=parent)


def _encode_cluster_command(body: Body, message: pb.Command) -> None:
    """Encode a command that manages the cluster rather than the project's data."""
    if isinstance(body, FormCluster):
        form = message.form_cluster
        form.SetInParent()
        form.cluster_id = body.cluster_id
        form.group = body.group
        form.nodes.update(dict(body.nodes))
    elif isinstance(body, BindIncarnation):
        bind = message.bind_incarnation
        bind.SetInParent()
        bind.node_id = body.node_id
        bind.incarnation = body.incarnation
    elif isinstance(body, RaiseFormatVersion):
        message.raise_format_version.format_version = body.format_version
    elif isinstance(body, ChangeMember):
        change = message.change_member
        change.node_id = body.node_id
        change.url = body.url
        change.incarnation = body.incarnation
        change.role = int(body.role)  # type: ignore[assignment]
    elif isinstance(body, TransferLeadership):
        message.transfer_leadership.to = body.to
    elif isinstance(body, Restore):
        message.restore.digest = body.digest
    elif isinstance(body, Compare):
        message.compare.SetInParent()
    elif isinstance(body, Reject):
        message.reject.CopyFrom(pb.Reject(index=body.index, reason=body.reason, lost=body.lost))


def _decode_non_write_set(kind: str | None, message: pb.Command) -> Body:
    if kind == "key_lease":
        lease = message.key_lease
        if not (lease.table and 0 < lease.count <= INTEGER_MAX):
            raise MalformedCommand(
                "The table name or key count of a key lease is missing or invalid."
            )
        return KeyLease(lease.table, lease.count)
    if kind == "stage":
        return _decode_stage(message.stage.first, message.stage.rows)
    if kind == "unstage":
        operations.check_staged(message.unstage.first, message.unstage.count)
        return Unstage(message.unstage.first, message.unstage.count)
    if kind == "subscribe":
        return _decode_subscribe(message.subscribe)
    if kind == "barrier":
        return Barrier()
    if kind == "migration_lock":
        lock = message.migration_lock
        if lock.until_ms > INTEGER_MAX:
            raise MalformedCommand("The expiry time of the migration lock is out of range.")
        return MigrationLock(lock.holder, lock.until_ms, lock.release, lock.renew)
    return _decode_cluster_command(kind, message)


def _decode_stage(first: int, data: bytes) -> Stage:
    if len(data) > STAGED_BYTES_MAX:
        raise MalformedCommand(f"A chunk of staged rows is too large ({len(data)} bytes).")
    rows = unpack_rows(data, STAGED_COLUMNS_MAX)
    operations.check_staged(first, len(rows))
    if len(set(map(len, rows))) > 1 or not rows[0]:
        raise MalformedCommand(
            "A chunk of staged rows contains empty rows or rows of different lengths."
        )
    return Stage(first, rows)


def _decode_subscribe(message: pb.Subscribe) -> Subscribe:
    sent = message.sent_index, message.sent_number
    if not message.table or max(sent) > INTEGER_MAX:
        raise MalformedCommand(
            "The table name or position of a subscription is missing or invalid."
        )
    parents = tuple((parent.child, parent.link, parent.parent) for parent in message.parents)
    return Subscribe(message.table, message.reader, parents, sent)


def _decode_cluster_command(kind: str | None, message: pb.Command) -> Body:
    """Decode a command that manages the cluster rather than the project's data."""
    if kind == "form_cluster":
        form = message.form_cluster
        return FormCluster(form.cluster_id, form.group, tuple(sorted(form.nodes.items())))
    if kind == "bind_incarnation":
        bind = message.bind_incarnation
        return BindIncarnation(bind.node_id, bind.incarnation)
    if kind == "raise_format_version":
        return _decode_raise_format_version(message.raise_format_version.format_version)
    if kind == "change_member":
        return _decode_change_member(message.change_member)
    if kind == "transfer_leadership":
        return TransferLeadership(message.transfer_leadership.to)
    if kind == "restore":
        return _decode_restore(message.restore)
    if kind == "compare":
        return Compare()
    if kind == "reject":
        return Reject(message.reject.index, message.reject.reason, tuple(message.reject.lost))
    raise MalformedCommand(
        "The command's body is missing or is unknown to this release of raftdjango."
    )


def _decode_restore(message: pb.Restore) -> Restore:
    if len(message.digest) != FILE_DIGEST_BYTES:
        raise MalformedCommand("A restore command has an invalid file digest.")
    return Restore(message.digest)


def _decode_change_member(message: pb.ChangeMember) -> ChangeMember:
    if not message.node_id or message.role > max(MemberRole):
        raise MalformedCommand(
            "The member id or role of a membership change is missing or invalid."
        )
    return ChangeMember(message.node_id, message.url, message.incarnation, MemberRole(message.role))


def _decode_raise_format_version(format_version: int) -> RaiseFormatVersion:
    if format_version > FORMAT_VERSION:
        raise MalformedCommand(
            f"The cluster has switched to format version {format_version}, but this release of "
            f"raftdjango supports only versions up to {FORMAT_VERSION}. Upgrade this node."
        )
    return RaiseFormatVersion(format_version)


@lru_cache(maxsize=1024)
def _encode_write_set_header(
    schema_version: int,
    foreign_keys_off: bool,  # noqa: FBT001
    *tables: Table,
) -> bytes:
    return pb.WriteSet(
        schema_version=schema_version,
        foreign_keys_off=foreign_keys_off,
        tables=[
            pb.Table(name=table.name, columns=table.columns, key=table.key) for table in tables
        ],
    ).SerializeToString()


def _encode_without_operations(
    write_set: WriteSet, message: pb.WriteSet, tables: Iterable[Table]
) -> None:
    message.SetInParent()
    message.MergeFromString(
        _encode_write_set_header(write_set.schema_version, write_set.foreign_keys_off, *tables)
    )
    if write_set.expected_digest or write_set.fence:
        message.expected_digest = write_set.expected_digest
        message.fence = write_set.fence
    if write_set.reads is not None:
        _encode_reads(write_set.reads, message.reads)


@lru_cache(maxsize=4096)
def _decode_table(data: bytes) -> Table:
    """Decode and validate a table. Caching lets all operations on a table share one object."""
    message = pb.Table.FromString(data)
    name = message.name
    columns = tuple(message.columns)
    key = tuple(message.key)
    if not name or not columns or not key:
        raise MalformedCommand(f"Table {name!r} is missing its name, columns or primary key.")
    if len(set(key)) != len(key) or max(key) >= len(columns):
        raise MalformedCommand(
            f"The primary key of table {name!r} refers to a duplicate or nonexistent column."
        )
    if len({column.lower() for column in columns}) != len(columns):
        raise MalformedCommand(f"Table {name!r} has duplicate column names.")
    return Table(name, columns, key)


def _decode_write_set(message: pb.WriteSet, parts: Sequence[memoryview]) -> WriteSet:
    """Decode a write-set whose operations are either in `message` or split off into `parts`."""
    encoded_operations = message.operations[:]
    message.ClearField("operations")
    read_set = None
    if message.HasField("reads"):
        read_set = _decode_reads(message.reads)
        message.ClearField("reads")
    header, tables = _decode_write_set_header(message.SerializeToString())
    if parts:
        decoded_operations = _decode_parts(parts, tables)
    else:
        decoded_operations = tuple(operations.decode_all(encoded_operations, tables))
    return WriteSet(
        header.schema_version,
        decoded_operations,
        header.foreign_keys_off,
        header.expected_digest,
        read_set,
        header.fence,
    )


def _decode_parts(parts: Sequence[memoryview], tables: Sequence[Table]) -> Sequence[Operation]:
    """Validate all operations by decoding them, but keep the objects only for small write-sets."""
    retained_operations: list[Operation] = []
    validated_parts: list[Part] = []
    for data in parts:
        message = _parse(pb.WriteSet, bytes(data), "command")
        decoded = operations.decode_all(message.operations, tables)
        length = 0
        kinds: set[type] = set()
        while batch := list(islice(decoded, operations.RUN_LENGTH_MIN)):
            length += len(batch)
            kinds.update(map(type, batch))
            if len(retained_operations) <= packed.OBJECTS_MAX:
                retained_operations += batch
        validated_parts.append(Part(data, length, frozenset(kinds)))
    return (
        tuple(retained_operations)
        if len(retained_operations) <= packed.OBJECTS_MAX
        else PackedOperations(validated_parts, tables)
    )


@lru_cache(maxsize=1024)
def _decode_write_set_header(data: bytes) -> tuple[WriteSet, tuple[Table, ...]]:
    """Decode a write-set without its operations and reads. Many write-sets share this header."""
    message = pb.WriteSet.FromString(data)
    if message.schema_version > INTEGER_MAX:
        raise MalformedCommand("The schema version of the write-set is out of range.")
    header = WriteSet(
        schema_version=message.schema_version,
        operations=(),
        foreign_keys_off=message.foreign_keys_off,
        expected_digest=message.expected_digest,
        fence=message.fence,
    )
    return header, tuple(_decode_table(table.SerializeToString()) for table in message.tables)


@lru_cache(maxsize=256)
def _encode_plain_result(kind: ApplyResultKind, row_count: int) -> bytes:
    """Encode an apply result that has only a kind and a row count.

    Almost all results have this form, sometimes with a single returned row in addition.
    """
    message = pb.ApplyResult(kind=int(kind), row_count=row_count)  # type: ignore[arg-type]
    return message.SerializeToString(deterministic=True)


_LENGTH_DELIMITED = 2
"""The protobuf wire type of a bytes field, which occupies the low three bits of the field's tag."""
_ROW_TAG = bytes([pb.ApplyResult.ROWS_FIELD_NUMBER << 3 | _LENGTH_DELIMITED])
_ONE_ROW_PREFIX = _encode_plain_result(ApplyResultKind.APPLIED, 1) + _ROW_TAG
"""The encoded result of `create()` consists of this prefix, a length byte and the returned row."""
_ONE_BYTE_VARINT_MAX = 127


def encode_apply_result(result: ApplyResult) -> bytes:
    """Encode an apply result for storage and for the response to the application process."""
    if not _has_details(result):
        plain = _encode_plain_result(result.kind, result.row_count)
        if not result.rows:
            return plain
        if len(result.rows) == 1:
            packed_row = pack_row(result.rows[0])
            if len(packed_row) <= _ONE_BYTE_VARINT_MAX:
                # Append the field by hand (tag, length, row), which is faster than protobuf.
                return b"%b%b%c%b" % (plain, _ROW_TAG, len(packed_row), packed_row)
    return pb.ApplyResult(
        kind=int(result.kind),  # type: ignore[arg-type]
        table=result.table,
        key=pack_row(result.key) if result.key else b"",
        message=result.message,
        row_count=result.row_count,
        rows=[pack_row(row) for row in result.rows],
        first_key=result.first_key,
        granted=result.granted,
    ).SerializeToString(deterministic=True)


def _has_details(result: ApplyResult) -> bool:
    """Return whether a result has any field set other than `kind`, `row_count` and `rows`."""
    return bool(result.message or result.table or result.key or result.first_key or result.granted)


def decode_apply_result(data: bytes) -> ApplyResult:
    """Decode an apply result, or raise `MalformedCommand`."""
    length_offset = len(_ONE_ROW_PREFIX)
    row_offset = length_offset + 1
    if (
        data.startswith(_ONE_ROW_PREFIX)
        and length_offset < len(data)
        and data[length_offset] <= _ONE_BYTE_VARINT_MAX
        and data[length_offset] == len(data) - row_offset
    ):
        row = unpack_row(data[row_offset:])
        return ApplyResult(ApplyResultKind.APPLIED, row_count=1, rows=(row,))
    if len(data) <= PLAIN_RESULT_BYTES_MAX:
        return _decode_plain_result(data)
    return _decode_result(data)


@lru_cache(maxsize=256)
def _decode_plain_result(data: bytes) -> ApplyResult:
    """Decode a short apply result. These results are cached because the same few values recur."""
    return _decode_result(data)


def _decode_result(data: bytes) -> ApplyResult:
    message: Any = _parse(pb.ApplyResult, data, "apply result")
    try:
        kind = ApplyResultKind(message.kind)
    except ValueError:
        raise MalformedCommand(
            f"Apply result kind {message.kind} is unknown to this release of raftdjango."
        ) from None
    return ApplyResult(
        kind,
        message.table,
        unpack_row(message.key) if message.key else (),
        message.message,
        message.row_count,
        tuple([unpack_row(row) for row in message.rows]),
        message.first_key,
        message.granted,
    )


def _encode_reads(reads: Reads, message: pb.Reads) -> None:
    """Write `reads` into `message`."""
    message.SetInParent()
    message.log_index = reads.log_index
    message.tables.extend(reads.tables)
    for query in reads.queries:
        message.queries.add(
            sql=query.sql,
            parameters=pack_row(query.parameters),
            columns=query.columns,
            row_count=query.row_count,
            digest=query.digest,
            tables=query.tables,
        )


def _decode_reads(message: pb.Reads) -> Reads:
    """Return the reads in `message`, or raise `MalformedCommand`."""
    if message.log_index > INTEGER_MAX:
        raise MalformedCommand("The log index of the transaction's snapshot is out of range.")
    queries = tuple([_decode_query(query) for query in message.queries])
    return Reads(message.log_index, tuple(message.tables), queries)


def _decode_query(message: pb.Query) -> Query:
    if not is_deterministic_query(message.sql):
        # Such a query could return different results on different nodes.
        raise MalformedCommand(
            "A serializable transaction contains a query that this release of raftdjango cannot "
            "re-execute. The entry may have been written by a newer release. Upgrade this node."
        )
    if not 0 < message.columns <= COLUMNS_MAX:
        raise MalformedCommand(f"A query has an invalid number of columns: {message.columns}.")
    if message.row_count > INTEGER_MAX or len(message.digest) != DIGEST_BYTES:
        raise MalformedCommand("A query has an invalid row count or result digest.")
    tables = tuple(message.tables)
    if not tables or "" in tables:
        raise MalformedCommand("A query does not list the tables that it reads.")
    return Query(
        message.sql,
        unpack_row(message.parameters, PARAMETERS_MAX),
        message.columns,
        message.row_count,
        message.digest,
        tables,
    )
