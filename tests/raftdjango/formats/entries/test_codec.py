"""Commands and apply results survive encoding, and corrupt bytes never crash the decoder."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftdjango.formats.entries import (
    WHERE_FORMAT_VERSION,
    ApplyResult,
    ApplyResultKind,
    Barrier,
    BindIncarnation,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Command,
    Delete,
    FormCluster,
    Insert,
    KeyLease,
    MalformedCommand,
    MigrationLock,
    Pins,
    Query,
    Reads,
    Statement,
    Table,
    Update,
    ValidatedRead,
    WriteSet,
    decode_apply_result,
    decode_command,
    encode_apply_result,
    encode_command,
    pack_row,
)
from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries import operations as module
from tests.support.memory import allocating_less_than

values = st.one_of(
    st.none(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.text(st.characters(codec="utf-8"), max_size=20),
    st.binary(max_size=20),
)
identifiers = st.text(st.characters(codec="utf-8", categories=["L", "N", "P", "S"]), min_size=1)
digests = st.binary(min_size=16, max_size=16)


@st.composite
def tables(draw):
    columns = draw(st.lists(identifiers, min_size=1, max_size=5, unique_by=lambda c: c.lower()))
    key = draw(st.permutations(range(len(columns))))
    return Table(
        draw(identifiers), tuple(columns), tuple(key[: draw(st.integers(1, len(columns)))])
    )


def rows(width):
    return st.tuples(*[values] * width)


@st.composite
def operations(draw, table):
    width = len(table.columns)
    key = rows(len(table.key))
    positions = st.lists(st.integers(0, width - 1), unique=True)
    places = draw(positions)
    changes = tuple((place, draw(values)) for place in places)
    expected = draw(st.none() | st.integers(0, 2**63 - 1))
    kind = draw(st.sampled_from([*range(9)] if changes else [*range(7)]))
    if kind == 0:
        return Insert(table, draw(rows(width)))
    if kind == 1:
        return Update(table, draw(key), draw(digests), changes)
    if kind == 2:
        return Delete(table, draw(key), draw(digests))
    if kind == 3:
        return ValidatedRead(table, draw(key), draw(digests | st.just(b"")))
    if kind == 4:
        pins = Pins(draw(st.binary(max_size=9)), "2026-01-01 00:00:00.000")
        return Statement(draw(st.text(min_size=1)), draw(rows(3)), pins)
    if kind == 5:
        row = tuple(value for _, value in changes)
        names = tuple(draw(st.lists(identifiers, max_size=2)))
        returning = tuple(draw(positions))
        return BlindInsert(table, tuple(places), row, returning, names, expected)
    keys = tuple(draw(st.lists(key, max_size=3)))
    if kind == 6:
        return BlindDelete(table, keys, expected)
    if kind == 7:
        return BlindUpdate(table, keys, changes, expected)
    return ChangeWhere(table, tuple(places), "SET " + draw(st.text()), draw(rows(3)), expected)


queries = st.builds(
    Query,
    st.sampled_from(["SELECT a FROM t WHERE b = ?", "SELECT COUNT(*) FROM t", "SELECT * FROM t"]),
    st.lists(values, max_size=3).map(tuple),
    st.integers(1, 2000),
    st.integers(0, 2**63 - 1),
    digests,
    st.lists(identifiers, min_size=1, max_size=3).map(tuple),
)
reads = st.builds(
    Reads,
    st.integers(0, 2**63 - 1),
    st.lists(identifiers | st.just(""), max_size=3).map(tuple),
    st.lists(queries, max_size=3).map(tuple),
)


@st.composite
def write_sets(draw):
    several = draw(st.lists(tables(), min_size=1, max_size=3))
    steps = [
        draw(operations(draw(st.sampled_from(several)))) for _ in range(draw(st.integers(0, 4)))
    ]
    version = draw(st.integers(0, 2**63 - 1))
    digest = draw(digests | st.just(b""))
    fence = draw(st.binary(max_size=40))
    off = draw(st.booleans())
    read = draw(st.none() | reads)
    return WriteSet(version, tuple(steps), off, digest, read, fence)


bodies = st.one_of(
    write_sets(),
    st.builds(KeyLease, identifiers, st.integers(1, 2**63 - 1)),
    st.just(Barrier()),
    st.builds(
        FormCluster,
        st.binary(max_size=16),
        st.text(max_size=9),
        st.dictionaries(identifiers, st.text(max_size=9), max_size=4).map(
            lambda nodes: tuple(sorted(nodes.items()))
        ),
    ),
    st.builds(BindIncarnation, st.text(max_size=9), st.binary(max_size=16)),
    st.builds(
        MigrationLock,
        st.binary(max_size=16),
        st.integers(0, 2**63 - 1),
        st.booleans(),
        st.booleans(),
    ),
)
commands = st.builds(Command, st.binary(min_size=1, max_size=64), st.integers(0, 2**63 - 1), bodies)
results = st.builds(
    ApplyResult,
    st.sampled_from(ApplyResultKind),
    table=st.text(max_size=9),
    key=rows(2) | st.just(()),
    message=st.text(max_size=9),
    row_count=st.integers(0, 2**63 - 1),
    rows=st.lists(rows(3), max_size=3).map(tuple),
    first_key=st.integers(0, 2**63 - 1),
    granted=st.booleans(),
)


@given(commands)
def test_commands_round_trip(command):
    data = encode_command(command)
    again = decode_command(data)
    assert repr(again) == repr(command), "repr tells 1 from 1.0 and True, 0.0 from -0.0"
    assert encode_command(again) == data


@given(commands)
def test_runs_of_similar_operations_round_trip(command):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "RUN_LENGTH_MIN", 2)
        if isinstance(command.body, WriteSet):
            operations = tuple(operation for operation in command.body.operations for _ in range(3))
            command = replace(command, body=replace(command.body, operations=operations))
        data = encode_command(command, format_version=WHERE_FORMAT_VERSION)
    assert repr(decode_command(data)) == repr(command)


@given(results)
def test_apply_results_round_trip(result):
    assert repr(decode_apply_result(encode_apply_result(result))) == repr(result)


@pytest.mark.parametrize("value", [1, 2**63 - 1, None, *("x" * size for size in range(122, 128))])
@pytest.mark.parametrize("rows", [1, 2])
def test_result_of_a_create_is_encoded_exactly_as_by_protobuf(value, rows):
    """Nodes of other releases store these bytes too, and all databases must be equal."""
    result = ApplyResult(ApplyResultKind.APPLIED, row_count=1, rows=((value,),) * rows)
    data = pb.ApplyResult(kind=1, row_count=1, rows=[pack_row((value,))] * rows).SerializeToString()
    assert encode_apply_result(result) == data
    assert decode_apply_result(data) == result


def test_known_fields_are_accepted_in_any_order():
    data = (
        pb.Command(barrier={}).SerializeToString()
        + pb.Command(proposal_id=b"a").SerializeToString()
    )
    assert decode_command(data) == Command(b"a", 0, Barrier())


@given(st.binary(max_size=300))
@example(b"")
def test_arbitrary_bytes_are_a_command_or_malformed(data):
    for decode in (decode_command, decode_apply_result):
        with contextlib.suppress(MalformedCommand):
            decode(data)


@given(commands, st.data())
def test_corrupt_bytes_are_a_command_or_malformed(command, data):
    corrupt = bytearray(encode_command(command))
    for _ in range(data.draw(st.integers(1, 4))):
        place = data.draw(st.integers(0, len(corrupt) - 1))
        corrupt[place] = data.draw(st.integers(0, 255))
    try:
        found = decode_command(bytes(corrupt[: data.draw(st.integers(0, len(corrupt)))]))
    except MalformedCommand:
        return
    encode_command(found)


@pytest.mark.parametrize("kind", [{"kind": 1, "new": b""}, {"kind": 8, "key": b""}])
def test_a_few_bytes_cannot_reserve_much_memory(kind):
    """The input consists of nested arrays that each declare the maximum length of a row."""
    bomb = b"\xdd\x00\x00\x7f\xff" * 1000
    message = pb.Command(proposal_id=b"1")
    message.write_set.tables.add(name="t", columns=["a", "b"], key=[0])
    message.write_set.operations.add(**{name: value or bomb for name, value in kind.items()})
    data = message.SerializeToString()
    with allocating_less_than(1_000_000), pytest.raises(MalformedCommand):
        decode_command(data)
