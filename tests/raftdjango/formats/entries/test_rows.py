"""The encoding of rows, and the digests of rows and tables."""

from __future__ import annotations

import enum
import sqlite3
from contextlib import closing

import pytest
from django.utils.safestring import mark_safe

from raftdjango.formats.entries import MalformedCommand, pack_row, row_digest, unpack_row
from raftdjango.formats.entries.rows import pack_rows, rows_digest, unpack_rows
from raftdjango.formats.sql.values import storage_row
from raftdjango.node.applier.digests import project_tables, tables_digest


class Number(enum.IntEnum):
    ONE = 1


def test_subclasses_and_buffers_are_converted_to_storage_classes():
    row = (True, Number.ONE, mark_safe("x"), bytearray(b"a"), memoryview(b"b"), None)
    expected = (1, 1, "x", b"a", b"b", None)
    assert repr(unpack_row(pack_row(row))) == repr(expected)
    assert [type(value) for value in storage_row(row)] == [type(value) for value in expected]


def test_values_that_sqlite_cannot_store_are_rejected():
    with pytest.raises(TypeError, match="cannot store a value of type dict"):
        pack_row(({},))
    with pytest.raises(OverflowError):
        pack_row((2**63,))
    with pytest.raises(OverflowError):
        pack_row((-(2**63) - 1,))
    with pytest.raises(UnicodeEncodeError):
        pack_row(("\ud800",))


def test_storage_classes_have_digests_of_their_own():
    assert len({row_digest((value,)) for value in (1, 1.0, "1", b"1", None, "", b"", 0.0, 0)}) == 9
    assert row_digest(("a", "b")) != row_digest(("ab",))


def test_row_with_trailing_bytes_or_extra_values_is_malformed():
    with pytest.raises(MalformedCommand):
        unpack_row(pack_row((1,)) + b"\x00")
    with pytest.raises(MalformedCommand):
        unpack_row(pack_row((1, 2, 3)), 2)


def test_a_tables_digest_is_of_storage_values_in_the_order_of_the_key():
    with (
        closing(sqlite3.connect(":memory:", detect_types=sqlite3.PARSE_DECLTYPES)) as one,
        closing(sqlite3.connect(":memory:")) as two,
    ):
        for connection in (one, two):
            connection.execute(
                'CREATE TABLE "T x" (a text, b date, c AS (a || b), PRIMARY KEY (b, a))'
            )
            connection.execute("CREATE TABLE raftdjango_x (a)")
        rows = [("x", "2026-01-01"), ("y", "2026-01-01"), (None, None), (None, None), ("z", 5)]
        one.executemany('INSERT INTO "T x" VALUES (?, ?)', rows)
        one.row_factory = sqlite3.Row
        two.executemany('INSERT INTO "T x" VALUES (?, ?)', rows[::-1])
        names = project_tables(one)
        assert names == ["T x"]
        digest = tables_digest(one, ["t X", "missing"])
        assert digest == tables_digest(two, ["missing", "T x"])
        assert digest != tables_digest(two, names)
        two.execute("UPDATE \"T x\" SET b = '5' WHERE a = 'z'")
        assert digest == tables_digest(two, ["T x", "missing"]), "the column's affinity made it 5"
        two.execute("UPDATE \"T x\" SET b = 6 WHERE a = 'z'")
        assert digest != tables_digest(two, ["T x", "missing"])


@pytest.mark.parametrize("count", [0, 1, 64, 65, 200])
def test_pack_rows_equals_packing_each_row(count):
    rows = [
        (n, True, 2**63 - 1, "\u03c0", memoryview(b"\xcf\xff"), None, 1.5) for n in range(count)
    ]
    packed = pack_rows(rows)
    assert packed == b"".join(map(pack_row, rows))
    assert unpack_rows(packed, 7) == tuple(rows)
    with pytest.raises(OverflowError):
        pack_rows([*rows, (2**63,)])


@pytest.mark.parametrize("before", [0, 63, 64, 127, 130])
@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (b"\x91\xcf\x80" + bytes(7), "64 bits"),
        (b"\x91\xc3", "SQLite cannot store"),
        (b"\xa1x", "not an array"),
        (b"\x92\x01", "in the middle"),
    ],
)
def test_malformed_row_is_detected_after_any_number_of_valid_rows(before, wrong, words):
    with pytest.raises(MalformedCommand, match=words):
        unpack_rows(pack_row((1, 2)) * before + wrong, 2)


def test_the_digest_of_a_result_does_not_depend_on_the_order_of_its_rows():
    rows = [(1, "a"), (2, None), (1, "a")]
    assert rows_digest(rows) == rows_digest(rows[::-1])
    others = [rows[:2], [*rows, rows[0]], [(1, "a"), (2, ""), (1, "a")], [(1.0, "a"), *rows[1:]]]
    assert len({rows_digest(rows), *map(rows_digest, others)}) == 5
