"""Rows that are staged in chunks have the same effect as rows in a single entry."""

from __future__ import annotations

import threading
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.types import Entry, EntryKind
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindInsert,
    Command,
    Insert,
    InsertStaged,
    MalformedCommand,
    Restore,
    Stage,
    Table,
    Unstage,
    WriteSet,
    decode_command,
    encode_command,
)
from raftdjango.formats.entries.locked_rows import written_rows
from raftdjango.node.applier import checkpoints, staging
from raftdjango.node.applier.digests import compared_tables
from raftdjango.node.applier.outcomes import PRUNE_INTERVAL_ENTRIES
from raftdjango.node.database.applier_runner import apply_log
from tests.raftdjango.node.applier.replica import Replica
from tests.raftdjango.ops.databases import stock_database

SCHEMA = (
    "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, parent INTEGER REFERENCES t (id),"
    " a TEXT UNIQUE, b REAL, c NUMERIC CHECK (c IS NOT 1), d,"
    " e INTEGER AS (nullif(parent - 1, 0)) REFERENCES t (id))"
)
T = Table("t", ("id", "parent", "a", "b", "c", "d"), (0,))
ROWS = tuple((key, None, None, 0, 0, 0) for key in (7, 8, 9))

values = st.one_of(
    st.none(), st.integers(-(2**63), 2**63 - 1), st.floats(), st.text(), st.binary(), st.just("1.0")
)
rows = st.tuples(st.integers(1, 9), st.none() | st.integers(1, 3), values, values, values, values)


def staged(node):
    return [number for (number,) in node.select("SELECT id FROM raftdjango_staged")]


@given(st.lists(st.lists(rows, min_size=1, max_size=3), min_size=1, max_size=3))
def test_staged_rows_give_the_same_result_as_one_entry(chunks):
    whole = Replica(SCHEMA)
    node = Replica(SCHEMA)
    expected = whole.apply(*[Insert(T, row) for chunk in chunks for row in chunk])
    for number, chunk in enumerate(chunks):
        node.do(Stage(3 * number, tuple(chunk)))
    assert not node.select("SELECT * FROM t")
    inserts = [InsertStaged(T, 3 * number, len(chunk)) for number, chunk in enumerate(chunks)]
    assert node.apply(*inserts) == expected
    for query in ("* FROM t", "* FROM sqlite_sequence", "name FROM raftdjango_changes"):
        assert repr(node.select(f"SELECT {query}")) == repr(whole.select(f"SELECT {query}"))


def test_apply_log_waits_for_its_checkpoint(tmp_path):
    """The caller of `apply_log()` needs exclusive access to the file afterwards."""
    node = Replica(SCHEMA, path=tmp_path / "db")
    ended = threading.Event()
    commands = node.wrap(Stage(0, ROWS)), node.command(InsertStaged(T, 0, len(ROWS)))
    entries = [Entry(e.index, 1, EntryKind.COMMAND, 0, e.command) for e in node.entries(commands)]
    checkpoint = threading.Timer(0.2, ended.set)
    with mock.patch.object(
        checkpoints, "start_checkpoint", lambda *_: checkpoint.start() or checkpoint
    ):
        apply_log(node.applier, mock.Mock(entries=lambda *_: entries), entries[-1].index)
    assert ended.is_set()


def test_missing_staged_row_fails_the_whole_transaction():
    node = Replica(SCHEMA)
    inserts = (InsertStaged(T, 0, 1), InsertStaged(T, 1, 2))
    assert node.apply(*inserts).kind is ApplyResultKind.CONFLICT
    assert node.do(Unstage(0, 1)).kind is ApplyResultKind.APPLIED
    node.do(Stage(0, ROWS))
    node.do(Unstage(2, 1))
    assert staged(node) == [0, 1]
    assert node.apply(*inserts).kind is ApplyResultKind.CONFLICT
    assert not node.select("SELECT * FROM t")


def test_overlapping_chunk_conflicts():
    node = Replica(SCHEMA)
    node.do(Stage(2, ROWS))
    assert node.do(Stage(0, ROWS)).kind is ApplyResultKind.CONFLICT
    assert staged(node) == [2, 3, 4]


def test_later_keys_are_above_the_staged_rows():
    node = Replica(SCHEMA)
    keyless = BlindInsert(T, (), (), (0,), without_key=True)
    node.do(Stage(0, ROWS))
    node.apply(keyless)
    node.apply(InsertStaged(T, 0, 3))
    assert node.apply(keyless).rows == ((10,),)


def test_staged_insert_does_not_wait_for_row_locks():
    insert = Replica(SCHEMA).command(InsertStaged(T, 0, 3))
    assert written_rows(insert, {"t": [()]}) == []


def test_staging_commands_are_not_applied_inline():
    node = Replica(SCHEMA)
    node.apply(Insert(T, ROWS[0]))
    for command in (
        node.wrap(Stage(0, ROWS)),
        node.wrap(Unstage(0, 3)),
        node.command(InsertStaged(T, 0, 3)),
    ):
        assert node.applier.apply_inline(node.entries([command])) is None


def test_abandoned_staged_rows_are_pruned_incrementally(monkeypatch):
    monkeypatch.setattr(staging, "PRUNED_ROWS_MAX", 2)
    node = Replica(SCHEMA)
    node.do(Stage(0, ROWS))
    node.time_ms += staging.RETENTION_MS
    node.do(Stage(10, ROWS[:1]))
    for left in ([2, 10], [10], [10]):
        node.batch([None] * PRUNE_INTERVAL_ENTRIES)
        assert staged(node) == left


def test_restore_after_staging_makes_the_transaction_conflict(tmp_path):
    node = Replica(SCHEMA, path=tmp_path / "db")
    node.applier.find_file = lambda digest: stock_database(tmp_path / "file")
    node.do(Stage(0, ROWS))
    insert = node.command(InsertStaged(T, 0, 3))
    node.do(Restore(b"d" * 32))
    assert node.submit(insert).message == "schema"


def test_staging_table_is_compared_only_if_it_exists():
    """A node that runs an earlier release has no digest for this table, and would be outvoted."""
    node = Replica(SCHEMA)
    assert "raftdjango_staged" not in compared_tables(node.connection)
    node.do(Stage(0, ROWS))
    assert "raftdjango_staged" in compared_tables(node.connection)


def test_staged_insert_is_checkpointed_in_a_thread(tmp_path):
    path = tmp_path / "what? 100%"
    node = Replica(SCHEMA, path=path)
    node.do(Stage(0, ((1, None, "x" * 100_000, 0, 0, 0),)))
    assert path.stat().st_size < 100_000
    node.apply(InsertStaged(T, 0, 1))
    node.applier.finish_checkpoint()
    assert path.stat().st_size > 200_000


def test_checkpoints_never_overlap(monkeypatch):
    threads = []

    def start(connection, remove):
        assert not any(thread.is_alive() for thread in threads)
        assert node.select("PRAGMA wal_autocheckpoint") == [(0,)]
        threads.append(threading.Timer(0.1, lambda: None))
        threads[-1].start()
        return threads[-1]

    monkeypatch.setattr(checkpoints, "start_checkpoint", start)
    node = Replica(SCHEMA)
    node.do(Stage(0, ROWS))
    node.apply(InsertStaged(T, 0, 1))
    node.apply(InsertStaged(T, 1, 1))
    threads[1].join()
    node.do(Unstage(0, 3))
    assert node.select("PRAGMA wal_autocheckpoint") == [(checkpoints.WAL_PAGES,)]


@pytest.mark.parametrize(
    "body",
    [
        Stage(0, ()),
        Stage(0, ((),)),
        Stage(0, ((1,), (1, 2))),
        Stage(0, ((1,) * 65,)),
        Stage(2**63 - 2, ROWS),
        Unstage(2**63, 1),
        WriteSet(0, (InsertStaged(T, 2**63, 1),)),
        WriteSet(0, (InsertStaged(T, 0, 0),)),
        WriteSet(0, (InsertStaged(Table("t", tuple(map(str, range(65))), (0,)), 0, 1),)),
    ],
)
def test_invalid_staging_command_is_malformed(body):
    with pytest.raises(MalformedCommand):
        decode_command(encode_command(Command(b"id", 0, body)))
