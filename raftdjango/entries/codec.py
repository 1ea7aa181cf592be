"""Encodes commands and verdicts as protobuf messages, with MessagePack for the rows in them.

A node refuses an entry that has a field or a kind that it does not know. If it skipped the unknown
part, its database would differ from those of the other nodes.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from raftdjango.entries import entry_pb2 as pb
from raftdjango.entries import operations, packed, reads
from raftdjango.entries.commands import (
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
    HandOver,
    KeyLease,
    MemberRole,
    MigrationLock,
    Operation,
    RaiseFormatVersion,
    Reject,
    Restore,
    Stage,
    Subscribe,
    Table,
    Unstage,
    WriteSet,
)
from raftdjango.entries.errors import MalformedCommand
from raftdjango.entries.packed import PackedOperations, Part
from raftdjango.entries.rows import pack_row, pack_rows, unpack_row, unpack_rows
from raftdjango.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

    M = TypeVar("M", bound=Message)

PROPOSAL_ID_BYTES_MAX = 64
CACHED_BYTES_MAX, CACHED_COMMANDS_MAX = 4 * 1024, 512
"""The limits that keep the cache of decoded commands within a few megabytes."""
LARGE_BYTES = 256 * 1024
"""The size from which a message is decoded, and searched for unknown fields, part by part.

A smaller one is encoded again and compared. For a large one that is slower, and no other thread can
run meanwhile.
"""
FILE_DIGEST_BYTES = 32
PLAIN_BYTES_MAX = 13
"""The largest size of a plain verdict, which has only a kind and a row count."""


def encode_command(command: Command, *, level: int = 0) -> bytes:
    """Encode a command. `level` is the cluster's level, if known, and allows newer encodings."""
    if not 0 < len(command.proposal_id) <= PROPOSAL_ID_BYTES_MAX:
        raise ValueError(f"A proposal id has 1 to {PROPOSAL_ID_BYTES_MAX} bytes.")
    message = pb.Command(proposal_id=command.proposal_id, expires_at_ms=command.expires_at_ms)
    body = command.body
    if not isinstance(body, WriteSet):
        _encode_other(body, message)
    elif type(every := body.operations) is PackedOperations:
        rest = pb.WriteSet()
        _encode_all_but_operations(body, rest, every.tables)
        return packed.put_together(
            message.SerializeToString(), rest.SerializeToString(deterministic=True), every.parts
        )
    else:
        positions: dict[Table, int] = {}
        rows_min = operations.ROWS_MIN if level >= WHERE_FORMAT_VERSION else None
        operations.encode_all(every, message.write_set, positions, rows_min=rows_min)
        _encode_all_but_operations(body, message.write_set, positions)
    return message.SerializeToString(deterministic=True)


def decode_command(data: bytes) -> Command:
    """Decode the command of a log entry, or raise `MalformedCommand`.

    Small commands are cached, because a node decodes its workers' proposals twice: before they
    enter the log, and to apply them.
    """
    return _decode_cached(bytes(data)) if len(data) <= CACHED_BYTES_MAX else _decode(data)


def _decode(data: bytes) -> Command:
    rest, parts = (len(data) >= LARGE_BYTES and packed.take_apart(data)) or (data, ())
    message = _parse(pb.Command, rest, "command")
    proposal_id = message.proposal_id
    if not 0 < len(proposal_id) <= PROPOSAL_ID_BYTES_MAX:
        raise MalformedCommand(f"A proposal id has {len(proposal_id)} bytes.")
    if message.expires_at_ms > INTEGER_MAX:
        raise MalformedCommand("A command expires beyond the end of time.")
    kind = message.WhichOneof("body")
    if kind == "write_set":
        write_set = _decode_write_set(message.write_set, parts)
        return Command(proposal_id, message.expires_at_ms, write_set)
    return Command(proposal_id, message.expires_at_ms, _decode_other(kind, message))


_decode_cached = lru_cache(maxsize=CACHED_COMMANDS_MAX)(_decode)
"""Callers may share a cached command because commands are immutable."""


def _parse(kind: type[M], data: bytes, what: str) -> M:
    try:
        message = kind.FromString(data)
    except DecodeError:
        raise MalformedCommand(f"These {len(data)} bytes are no {what}.") from None
    if _has_unknown(message, data):
        # Parse again to name the field, because the check may have discarded it.
        unknown: Any = UnknownFieldSet(kind.FromString(data))
        numbers = sorted({field.field_number for field in unknown})
        where = f"field {numbers[0]}" if numbers else "a field of one of its parts"
        raise MalformedCommand(
            f"The {what} has something that this version of raftdjango does not know ({where}). "
            "Was it written by a newer version? Upgrade this node."
        )
    return message


def _has_unknown(message: Message, data: bytes) -> bool:
    """Return whether `message`, parsed from `data`, has unknown fields. This may discard them."""
    if len(data) >= LARGE_BYTES:
        return _part_has_unknown(message)
    message.DiscardUnknownFields()
    # Different bytes prove nothing yet: another encoder may order the same fields differently.
    return message.SerializeToString() != data and _part_has_unknown(message.FromString(data))


def _part_has_unknown(message: Message) -> bool:
    if len(UnknownFieldSet(message)):
        return True
    for name, is_singular in _message_fields(message.DESCRIPTOR):
        if is_singular:
            if message.HasField(name) and _part_has_unknown(getattr(message, name)):
                return True
        elif any(map(_part_has_unknown, getattr(message, name))):
            return True
    return False


@lru_cache(maxsize=64)
def _message_fields(kind: Descriptor) -> tuple[tuple[str, bool], ...]:
    """Return the name of each field that holds messages, and whether it holds at most one."""
    return tuple(
        (field.name, field.has_presence)
        for field in kind.fields
        if field.message_type is not None and not field.message_type.GetOptions().map_entry
    )


def _encode_other(body: Body, message: pb.Command) -> None:
    if isinstance(body, KeyLease):
        message.key_lease.table = body.table
        message.key_lease.count = body.count
    elif isinstance(body, Stage):
        message.stage.first, message.stage.rows = body.first, pack_rows(body.rows)
    elif isinstance(body, Unstage):
        message.unstage.first, message.unstage.count = body.first, body.count
    elif isinstance(body, Subscribe):
        _encode_subscribe(body, message.subscribe)
    elif isinstance(body, Barrier):
        message.barrier.SetInParent()
    elif isinstance(body, FormCluster):
        form = message.form_cluster
        form.SetInParent()
        form.cluster_id, form.group = body.cluster_id, body.group
        form.nodes.update(dict(body.nodes))
    elif isinstance(body, BindIncarnation):
        bind = message.bind_incarnation
        bind.SetInParent()
        bind.node_id, bind.incarnation = body.node_id, body.incarnation
    elif isinstance(body, MigrationLock):
        lock = message.migration_lock
        lock.SetInParent()
        lock.holder, lock.until_ms = body.holder, body.until_ms
        lock.release, lock.renew = body.release, body.renew
    else:
        _encode_cluster_command(body, message)


def _encode_subscribe(body: Subscribe, message: pb.Subscribe) -> None:
    message.table, message.reader = body.table, body.reader
    message.sent_index, message.sent_number = body.sent
    for child, link, parent in body.parents:
        message.parents.add(child=child, link=link, parent=parent)


def _encode_cluster_command(body: Body, message: pb.Command) -> None:
    """Encode a command that concerns the cluster and not its users' data."""
    if isinstance(body, RaiseFormatVersion):
        message.raise_level.level = body.level
    elif isinstance(body, ChangeMember):
        change = message.change_member
        change.node_id, change.url, change.incarnation = body.node_id, body.url, body.incarnation
        change.role = int(body.role)  # type: ignore[assignment]
    elif isinstance(body, HandOver):
        message.hand_over.to = body.to
    elif isinstance(body, Restore):
        message.restore.digest = body.digest
    elif isinstance(body, Compare):
        message.compare.SetInParent()
    elif isinstance(body, Reject):
        message.reject.CopyFrom(pb.Reject(index=body.index, reason=body.reason, lost=body.lost))


_BODIES_WITHOUT_FIELDS: dict[str | None, type[Barrier | Compare]] = {
    "barrier": Barrier,
    "compare": Compare,
}


def _decode_other(kind: str | None, message: pb.Command) -> Body:
    if kind == "key_lease":
        lease = message.key_lease
        if not (lease.table and 0 < lease.count <= INTEGER_MAX):
            raise MalformedCommand("A key lease names no table or no keys.")
        return KeyLease(lease.table, lease.count)
    if kind == "stage":
        return _decode_stage(message.stage.first, message.stage.rows)
    if kind == "unstage":
        operations.check_staged(message.unstage.first, message.unstage.count)
        return Unstage(message.unstage.first, message.unstage.count)
    if kind == "subscribe":
        return _decode_subscribe(message.subscribe)
    if kind in _BODIES_WITHOUT_FIELDS:
        return _BODIES_WITHOUT_FIELDS[kind]()
    if kind == "migration_lock":
        lock = message.migration_lock
        if lock.until_ms > INTEGER_MAX:
            raise MalformedCommand("A migration lock lasts beyond the end of time.")
        return MigrationLock(lock.holder, lock.until_ms, lock.release, lock.renew)
    return _decode_cluster_command(kind, message)


def _decode_stage(first: int, data: bytes) -> Stage:
    if len(data) > STAGED_BYTES_MAX:
        raise MalformedCommand(f"A piece has {len(data)} bytes.")
    rows = unpack_rows(data, STAGED_COLUMNS_MAX)
    operations.check_staged(first, len(rows))
    if len(set(map(len, rows))) > 1 or not rows[0]:
        raise MalformedCommand("The rows of a piece differ in length, or are empty.")
    return Stage(first, rows)


def _decode_subscribe(message: pb.Subscribe) -> Subscribe:
    sent = message.sent_index, message.sent_number
    if not message.table or max(sent) > INTEGER_MAX:
        raise MalformedCommand("A subscription names no table, or a change that cannot exist.")
    parents = tuple((each.child, each.link, each.parent) for each in message.parents)
    return Subscribe(message.table, message.reader, parents, sent)


def _decode_cluster_command(kind: str | None, message: pb.Command) -> Body:
    """Decode a command that concerns the cluster and not its users' data."""
    if kind == "form_cluster":
        form = message.form_cluster
        return FormCluster(form.cluster_id, form.group, tuple(sorted(form.nodes.items())))
    if kind == "bind_incarnation":
        bind = message.bind_incarnation
        return BindIncarnation(bind.node_id, bind.incarnation)
    if kind == "raise_level":
        return _decode_raise_level(message.raise_level.level)
    if kind == "change_member":
        change = message.change_member
        if not change.node_id or change.role > max(MemberRole):
            raise MalformedCommand("A change of a member names none, or a role that is unknown.")
        role = MemberRole(change.role)
        return ChangeMember(change.node_id, change.url, change.incarnation, role)
    if kind == "hand_over":
        return HandOver(message.hand_over.to)
    if kind == "restore":
        if len(message.restore.digest) != FILE_DIGEST_BYTES:
            raise MalformedCommand("A restore names no file.")
        return Restore(message.restore.digest)
    if kind == "reject":
        return Reject(message.reject.index, message.reject.reason, tuple(message.reject.lost))
    raise MalformedCommand("The command has no body that this version of raftdjango knows.")


def _decode_raise_level(level: int) -> RaiseFormatVersion:
    if level > FORMAT_VERSION:
        raise MalformedCommand(
            f"The cluster is of level {level} from here on, and this version of raftdjango "
            f"knows level {FORMAT_VERSION}. Upgrade this node."
        )
    return RaiseFormatVersion(level)


@lru_cache(maxsize=1024)
def _write_set_head(schema_version: int, foreign_keys_off: bool, *tables: Table) -> bytes:  # noqa: FBT001
    return pb.WriteSet(
        schema_version=schema_version,
        foreign_keys_off=foreign_keys_off,
        tables=[pb.Table(name=each.name, columns=each.columns, key=each.key) for each in tables],
    ).SerializeToString()


def _encode_all_but_operations(
    write_set: WriteSet, message: pb.WriteSet, tables: Iterable[Table]
) -> None:
    message.SetInParent()
    message.MergeFromString(
        _write_set_head(write_set.schema_version, write_set.foreign_keys_off, *tables)
    )
    if write_set.expected_digest or write_set.fence:
        message.expected_digest, message.fence = write_set.expected_digest, write_set.fence
    if write_set.reads is not None:
        reads.encode(write_set.reads, message.reads)


@lru_cache(maxsize=4096)
def _decode_table(data: bytes) -> Table:
    """Decode and validate a table. The cache makes all operations share one object per table."""
    message = pb.Table.FromString(data)
    name, columns, key = message.name, tuple(message.columns), tuple(message.key)
    if not name or not columns or not key:
        raise MalformedCommand(f"The table {name!r} comes without columns or without a key.")
    if len(set(key)) != len(key) or max(key) >= len(columns):
        raise MalformedCommand(f"The key of the table {name!r} is not among its columns.")
    if len({column.lower() for column in columns}) != len(columns):
        raise MalformedCommand(f"The table {name!r} names a column twice.")
    return Table(name, columns, key)


def _decode_write_set(message: pb.WriteSet, parts: Sequence[memoryview]) -> WriteSet:
    """Decode a write-set whose operations are either in `message`, or were taken out as `parts`."""
    encoded = message.operations[:]
    message.ClearField("operations")
    read = None
    if message.HasField("reads"):
        read = reads.decode(message.reads)
        message.ClearField("reads")
    head, tables = _decode_write_set_head(message.SerializeToString())
    return WriteSet(
        head.schema_version,
        _decode_parts(parts, tables) if parts else tuple(operations.decode_all(encoded, tables)),
        head.foreign_keys_off,
        head.expected_digest,
        read,
        head.fence,
    )


def _decode_parts(parts: Sequence[memoryview], tables: Sequence[Table]) -> Sequence[Operation]:
    """Check all operations by decoding them, but keep the objects only if they are few."""
    kept: list[Operation] = []
    checked: list[Part] = []
    for data in parts:
        message = _parse(pb.WriteSet, bytes(data), "command")
        decoded, length = operations.decode_all(message.operations, tables), 0
        kinds: set[type] = set()
        while some := list(islice(decoded, operations.ROWS_MIN)):
            length += len(some)
            kinds.update(map(type, some))
            if len(kept) <= packed.OBJECTS_MAX:
                kept += some
        checked.append(Part(data, length, frozenset(kinds)))
    return tuple(kept) if len(kept) <= packed.OBJECTS_MAX else PackedOperations(checked, tables)


@lru_cache(maxsize=1024)
def _decode_write_set_head(data: bytes) -> tuple[WriteSet, tuple[Table, ...]]:
    """Decode a write-set without its operations and reads. Many write-sets share that part."""
    message = pb.WriteSet.FromString(data)
    if message.schema_version > INTEGER_MAX:
        raise MalformedCommand("A schema version is no log index.")
    head = WriteSet(
        message.schema_version,
        (),
        message.foreign_keys_off,
        message.expected_digest,
        None,
        message.fence,
    )
    return head, tuple(_decode_table(table.SerializeToString()) for table in message.tables)


@lru_cache(maxsize=256)
def _plain_verdict(kind: ApplyResultKind, row_count: int) -> bytes:
    """Encode a verdict with only a kind and a row count. Nearly all are such, or add one row."""
    message = pb.ApplyResult(kind=int(kind), row_count=row_count)  # type: ignore[arg-type]
    return message.SerializeToString(deterministic=True)


_ROW_TAG = bytes([pb.ApplyResult.ROWS_FIELD_NUMBER << 3 | 2])
_ONE_ROW_PREFIX = _plain_verdict(ApplyResultKind.APPLIED, 1) + _ROW_TAG
"""The first bytes of the verdict on a `create()`. One byte of length and the row follow."""
_ONE_BYTE_MAX = 127


def encode_apply_result(verdict: ApplyResult) -> bytes:
    """Encode a verdict, for the node to store under the proposal id and to send to the worker."""
    if not (
        verdict.message or verdict.table or verdict.key or verdict.first_key or verdict.granted
    ):
        plain = _plain_verdict(verdict.kind, verdict.row_count)
        if not verdict.rows:
            return plain
        if len(verdict.rows) == 1 and len(row := pack_row(verdict.rows[0])) <= _ONE_BYTE_MAX:
            return b"%b%b%c%b" % (plain, _ROW_TAG, len(row), row)
    return pb.ApplyResult(
        kind=int(verdict.kind),  # type: ignore[arg-type]
        table=verdict.table,
        key=pack_row(verdict.key) if verdict.key else b"",
        message=verdict.message,
        row_count=verdict.row_count,
        rows=[pack_row(row) for row in verdict.rows],
        first_key=verdict.first_key,
        granted=verdict.granted,
    ).SerializeToString(deterministic=True)


def decode_apply_result(data: bytes) -> ApplyResult:
    """Decode a verdict, or raise `MalformedCommand`."""
    at = len(_ONE_ROW_PREFIX)
    if (
        data.startswith(_ONE_ROW_PREFIX)
        and at < len(data)
        and data[at] == len(data) - at - 1 <= _ONE_BYTE_MAX
    ):
        return ApplyResult(ApplyResultKind.APPLIED, row_count=1, rows=(unpack_row(data[at + 1 :]),))
    return _decode_plain_verdict(data) if len(data) <= PLAIN_BYTES_MAX else _decode_verdict(data)


@lru_cache(maxsize=256)
def _decode_plain_verdict(data: bytes) -> ApplyResult:
    """Decode a short verdict through a cache, since the same few recur all the time."""
    return _decode_verdict(data)


def _decode_verdict(data: bytes) -> ApplyResult:
    message: Any = _parse(pb.ApplyResult, data, "verdict")
    try:
        kind = ApplyResultKind(message.kind)
    except ValueError:
        raise MalformedCommand(f"A verdict of kind {message.kind} is unknown here.") from None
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
