"""Replaying the archive rebuilds the database at a restore point, or reports why it cannot."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    RESTORE_FORMAT_VERSION,
    BlindDelete,
    BlindInsert,
    ChangeWhere,
    InsertStaged,
    RaiseFormatVersion,
    Stage,
    Subscribe,
)
from raftdjango.ops.backups import replay
from raftdjango.ops.backups.replay import back_up_as_of
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import LINE, ORDER, SCHEMA, Shop, contents_of
from tests.raftdjango.ops.databases import rows


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with closing(Shop(tmp_path)) as shop:
        yield shop


def test_replay_reproduces_the_rows_at_every_index(shop: Shop, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(replay, "BATCH_ENTRIES", 3)
    shop.order(3)
    shop.write(BlindInsert(LINE, (1,), (2,), without_key=True))
    shop.write(BlindInsert(LINE, (1,), (99,), without_key=True))  # This insert fails.
    twice = shop.command(ChangeWhere(ORDER, (1,), 'SET "total" = "total" + 1', ()))
    shop.remember(shop.apply(twice, None, twice))
    rejected = shop.command(sql("DELETE FROM shop_order"))
    shop.remember(shop.apply(rejected, rejection="no node could apply it"))
    shop.apply(Stage(1, ((50, 5), (51, 6))))
    shop.flush()
    shop.base()
    shop.write(InsertStaged(ORDER, 1, 2))
    shop.write(
        sql("ALTER TABLE shop_line ADD COLUMN made"),
        sql("UPDATE shop_line SET made = random() || datetime('now')"),
    )
    shop.write(BlindDelete(ORDER, ((2,),)))
    shop.restore(*SCHEMA, "INSERT INTO shop_order VALUES (7, 70)")
    shop.order()
    shop.flush()
    shop.timeline.refresh()

    target = tmp_path / "out" / "then.sqlite3"
    target.parent.mkdir()
    for index, state in shop.states.items():
        back_up_as_of(shop.timeline, index, target)
        assert contents_of(target) == state, index
    assert state["shop_order"] == [(7, 70), (52, 10)]
    assert rows(target, "SELECT name FROM sqlite_master WHERE name LIKE 'raft%'") == []
    assert rows(target, "PRAGMA journal_mode") == [("delete",)]
    assert list(target.parent.iterdir()) == [target]


def test_a_replay_crosses_an_upgrade_and_leaves_no_events(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tests.support.archive.writing.FORMAT_VERSION", RESTORE_FORMAT_VERSION)
    with closing(Shop(tmp_path)) as shop:
        shop.order(3)
        shop.apply(RaiseFormatVersion(FORMAT_VERSION), Subscribe("shop_order", "a task"))
        shop.write(ChangeWhere(ORDER, (1,), 'SET "total" = "total" + 1', ()))
        shop.write(BlindDelete(ORDER, ((2,),)))
        assert shop.connection.execute("SELECT count(*) FROM raftdjango_event").fetchone() == (2,)
    shop.timeline.refresh()
    target = tmp_path / "then"
    for index, state in shop.states.items():
        back_up_as_of(shop.timeline, index, target)
        assert contents_of(target) == state, index
    assert rows(target, "SELECT name FROM sqlite_master WHERE name LIKE 'raft%'") == []


def test_a_base_backup_of_other_software_gets_rebuilt_indexes(shop: Shop, tmp_path: Path) -> None:
    shop.order(2)
    shop.connection.create_function("abs", 1, lambda total: 0, deterministic=True)
    shop.write(sql("CREATE INDEX by_total ON shop_order (abs(total))"))
    shop.flush()
    shop.base()
    shop.connection.create_function("abs", 1, abs, deterministic=True)
    shop.applier.rebuild_indexes()
    index = shop.write(sql("UPDATE shop_order SET total = 7 WHERE abs(total) = 10"))
    shop.flush()
    shop.timeline.refresh()
    back_up_as_of(shop.timeline, index, tmp_path / "then")
    assert contents_of(tmp_path / "then")["shop_order"] == [(1, 7), (2, 7)]


def test_replay_fails_if_an_apply_result_differs(shop: Shop, tmp_path: Path) -> None:
    last_good = shop.order(2)
    shop.connection.execute("INSERT INTO shop_order VALUES (9, 0)")  # Bypass replication.
    wrong = shop.write(ChangeWhere(ORDER, (1,), 'SET "total" = 1', ()))
    shop.flush()
    shop.timeline.refresh()
    target = tmp_path / "then"
    target.write_text("an earlier backup")
    reason = rf"entry {wrong} .* \(replay: APPLIED, row count 2; cluster: APPLIED, row count 3\)"
    with pytest.raises(OperationAborted, match=rf"{reason}.*--as-of {last_good}\."):
        back_up_as_of(shop.timeline, wrong, target)
    assert [path.read_text() for path in tmp_path.glob("then*")] == ["an earlier backup"]


def test_replay_reports_an_entry_from_a_newer_release(shop: Shop, tmp_path: Path) -> None:
    entries = [shop.apply(None), shop.apply(shop.command(sql("DELETE FROM shop_order")))]
    shop.flush()
    shop.timeline.refresh()
    replay.replay_to(shop.timeline, entries[0].index - 1, tmp_path / "then")
    # Append protobuf field 127, which this release does not know.
    entries[1] = replace(entries[1], command=entries[1].command + b"\xf8\x07\x01")
    with (
        closing(replay.Replay(tmp_path / "then")) as replaying,
        pytest.raises(OperationAborted, match=rf"newer release.*--as-of {entries[0].index}\."),
    ):
        replaying.apply(entries)
