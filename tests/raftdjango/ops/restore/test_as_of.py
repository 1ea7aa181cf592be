"""Tests of `raftctl history` and `backup --as-of` on a machine that has only the archive."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError

from raftdjango.cli.commands import backup as backups
from raftdjango.entries import BlindDelete, BlindInsert, BlindUpdate, ChangeWhere, Subscribe
from raftdjango.ops.timelines import restore_points
from tests.raftdjango.applier.replica import sql
from tests.raftdjango.ops.archives import LINE, ORDER, SCHEMA, Shop, at, contents_of, corrupt
from tests.raftdjango.ops.commands import counts, history, history_text, raftctl
from tests.raftdjango.ops.restore.local_database import create_undo_point, use_database


def test_history_finds_a_deletion_and_suggests_restore_commands(shop: Shop) -> None:
    shop.order(3660, clock="12:00")
    shop.write(sql("INSERT INTO shop_line (order_id) SELECT id FROM shop_order LIMIT 200"))
    for n in range(6):
        shop.write(BlindUpdate(ORDER, ((1,),), ((1, n),)), clock=f"14:02:{n}0")
    bad = shop.write(sql("DELETE FROM shop_order"), clock="14:03:00.250", machine="n2")
    shop.order(clock="14:04")
    shop.order(clock="14:30")
    shop.flush()

    assert history_text("2025-06-02 14:02", "--limit", 2).splitlines() == [
        "From 2025-06-02 13:57:00+00:00 to 2025-06-02 14:07:00+00:00: 8 transactions.",
        "",
        "database  index  time          machine  object      inserted  updated  deleted",
        "default      12  14:03:00.250  n2       shop_line                          200",
        "                                        shop_order                       3,660",
        "    To undo: manage.py raftctl restore 11 --deleted-by 12 --missing-rows shop_order",
        "default      11  14:02:50.000  n1       shop_order                  1",
        "    To undo: manage.py raftctl restore 10 --updated-by 11 --columns shop_order.total",
        "",
        "Transactions not shown: 6. To see them, use --model, --since or --limit.",
        "Each command shows a preview first. It restores only what its change deleted or "
        "overwrote, and keeps all later writes.",
        "To restore every row that has been deleted from those tables since then, omit "
        "--deleted-by.",
    ]
    assert list(counts(history("--table", "shop_line", "--since", str(bad)))) == [bad]
    with pytest.raises(CommandError, match="no table or model shop_oder"):
        history("--table", "shop_oder")


@pytest.mark.parametrize("is_watched", [False, True])
def test_history_counts_the_rows_that_each_operation_changed(shop: Shop, is_watched: bool) -> None:
    if is_watched:  # Subscriptions add triggers, which must not disturb the counts.
        shop.apply(Subscribe("shop_order", ""), Subscribe("shop_line", "a task"))
    expected: dict[int, Any] = {
        3: {"shop_line": (0, 0, 0, "created"), "shop_order": (0, 0, 0, "created")}
    }

    def write(*operations: Any, **tables: tuple[Any, ...]) -> None:
        shop.last = shop.apply(None, time_ms=shop.last.time_ms + 5000)
        index = shop.write(*operations, foreign_keys_off=len(operations) > 2)
        if tables:
            expected[index] = {name: (*counts, "")[:4] for name, counts in tables.items()}

    expected[shop.order(10)] = {"shop_order": (10, 0, 0, "")}
    line = BlindInsert(LINE, (1,), (1,), without_key=True)
    write(line, line, shop_line=(2, 0, 0))
    write(line, BlindInsert(LINE, (1,), (99,), without_key=True))  # This entry is rolled back.
    write(ChangeWhere(ORDER, (1,), 'SET "total" = 1 WHERE "id" > 6', ()), shop_order=(0, 4, 0))
    write(ChangeWhere(LINE, (), 'WHERE "id" = 2', ()), shop_line=(0, 0, 1))
    write(BlindDelete(ORDER, ((1,), (77,))), shop_order=(0, 0, 1), shop_line=(0, 0, 1))
    write(sql("REPLACE INTO shop_order VALUES (2, 0), (20, 0)"), shop_order=(2, 0, 1))
    write(sql("CREATE VIRTUAL TABLE words USING fts5(text)"), words=(0, 0, 0, "created"))
    write(sql("INSERT INTO words VALUES ('a'), ('b')"), words=(2, 0, 0))
    write(
        sql("CREATE TABLE new__order (id integer PRIMARY KEY, total integer, paid integer)"),
        sql("INSERT INTO new__order SELECT *, 0 FROM shop_order WHERE id > 3"),
        sql("DROP TABLE shop_order"),
        sql("ALTER TABLE new__order RENAME TO shop_order"),
        shop_order=(0, 0, 2, "altered"),
    )
    write(sql("UPDATE shop_order SET paid = 1"), shop_order=(0, 8, 0))
    write(sql("DROP TABLE words"), words=(0, 0, 2, "dropped"))
    restored = shop.restore(*SCHEMA, "INSERT INTO shop_line VALUES (1, NULL)")
    expected[restored] = {"shop_order": (0, 0, 8, "altered"), "shop_line": (1, 0, 0, "")}
    write(BlindDelete(LINE, ((1,),)), shop_line=(0, 0, 1))
    again = shop.command(sql("INSERT INTO shop_order VALUES (1, 1)"))
    expected[shop.apply(again, again).index - 1] = {"shop_order": (1, 0, 0, "")}
    shop.apply(shop.command(sql("DELETE FROM shop_order")), rejection="too slow")
    shop.flush()

    found = history()
    assert not found["problems"]
    assert counts(found) == expected


def test_history_shows_deletions_in_a_loop_as_one(shop: Shop) -> None:
    shop.order(150, clock="10:00")
    first = shop.last.index + 1
    for key in range(1, 151):
        shop.write(BlindDelete(ORDER, ((key,),)), machine="n2")
        shop.write(BlindUpdate(ORDER, ((150,),), ((1, key),)), machine="gone")
    shop.flush()
    (change,) = history("--limit", "1")["changes"]
    assert (change["index"], change["transactions"], change["machine"]) == (first, 150, "n2")
    assert change["tables"]["shop_order"]["deleted"] == 150


def test_a_backup_says_how_it_understood_the_time(shop: Shop, tmp_path: Path, settings) -> None:
    before = shop.order(clock="12:02:58.500")
    last = shop.write(sql("DELETE FROM shop_order"), clock="12:03")
    shop.flush()
    moved = shutil.copytree(shop.directory, tmp_path / "moved")
    target = tmp_path / "then"
    settings.TIME_ZONE = "Europe/Berlin"
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "none"}
    backup = ["backup", target, "--archive", moved, "--as-of"]

    assert raftctl(*backup, "2025-06-02 14:02:59").splitlines()[0] == (
        '"2025-06-02 14:02:59" is 2025-06-02 14:02:59+02:00. The last entry up to that time is log '
        f"index {before}, written at 2025-06-02 14:02:58.500+02:00."
    )
    assert contents_of(target) == shop.states[before]
    for text in ("now", "latest", last):
        assert "This is the last entry in the archive." in raftctl(*backup, text)
        assert contents_of(target) == shop.states[last]
    assert json.loads(raftctl(*backup, before, "--json"))["as_of"]["index"] == before
    for text, reason in [
        ("2025-06-01", "begins after"),
        (99, "ends before"),
        ("soon", "not a recognized time"),
    ]:
        with pytest.raises(CommandError, match=reason):
            raftctl(*backup, text)
    with pytest.raises(CommandError, match="has no archive"):
        raftctl("backup", target, "--as-of", "now")


@pytest.mark.parametrize(
    "arguments",
    [
        ["restore"],
        ["restore", "file", "--as-of", "now"],
        ["restore", "--missing-rows", "shop_order", "file"],
        ["restore", "--as-of", "now", "--storage", "backups"],
        ["restore", "--as-of", "now", "--skip-conflicts"],
        ["backup", "file", "--archive", "directory"],
        ["backup", "file", "--as-of", ""],
    ],
)
def test_incompatible_options_exit_with_status_2(arguments: list[str]) -> None:
    with pytest.raises(CommandError) as caught:
        raftctl(*arguments)
    assert caught.value.returncode == 2


def test_corrupt_segment_is_reported_with_the_last_restore_point(
    shop: Shop, tmp_path: Path
) -> None:
    sound = shop.order(clock="10:00")
    shop.flush()
    lost = shop.order(clock="11:00")
    (archive_file,) = shop.flush()
    shop.base()
    later = shop.order(clock="12:00")
    shop.order(clock="13:00")
    shop.flush()
    shop.apply(None)
    corrupt(shop, archive_file)
    corrupt(shop, shop.base())
    shop.flush()

    found = history()
    assert list(counts(found)) == [3, sound, later, later + 1]
    assert archive_file.name in found["problems"][0]
    backup = ["backup", tmp_path / "then", "--as-of"]
    assert "is corrupt: its checksum does not match. Other archive files" in raftctl(
        *backup, "latest"
    )
    shop.timeline.refresh()
    corrupt(shop, shop.timeline.bases[1])
    with pytest.raises(
        CommandError, match=f"(?s){archive_file.name} is corrupt.*is entry {sound} "
    ):
        raftctl(*backup, lost)


@pytest.mark.usefixtures("on_a_node")
def test_lagging_archive_is_not_mistaken_for_an_idle_site(shop: Shop, tmp_path: Path) -> None:
    archived = shop.order(clock="10:00")
    shop.flush()
    shop.order(clock="11:00")
    backup = ["backup", tmp_path / "then", "--as-of"]
    with pytest.raises(CommandError, match=f"ends with entry {archived} .* has later entries"):
        raftctl(*backup, "2025-06-02 12:00")
    assert f"as of index {archived} (" in raftctl(*backup, "latest")
    assert "later entries that are not in the archive" in history()["notes"][0]

    (tmp_path / "raft" / "default").mkdir(parents=True)
    for _ in range(4):
        undo_point = create_undo_point()
    assert len(list((tmp_path / "raft" / "default").iterdir())) == 3
    assert undo_point.file is not None
    assert contents_of(undo_point.file) == shop.states[shop.last.index]
    shop.flush()
    assert create_undo_point().file is None


def test_all_databases_are_backed_up_as_of_one_time(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.flush()
    clock = iter(range(at("10:00"), at("11:00"), 1000))
    monkeypatch.setattr(restore_points, "now_ms", lambda: next(clock))
    monkeypatch.setattr(backups, "backup_order", lambda: ["default", "default"])
    told = raftctl("backup", tmp_path / "all", "--all", "--as-of", "10 minutes ago")
    assert told.count("is 2025-06-02 09:50:00+00:00.") == 2


def test_unarchived_cluster_is_not_mistaken_for_its_predecessor(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = shop.order()
    shop.flush()
    Shop(tmp_path / "new", cluster_id=b"\xee" * 16, time_ms=at("15:00")).close()
    use_database(tmp_path / "new" / "source", monkeypatch)
    backup = ["backup", tmp_path / "then", "--as-of", "10 minutes ago"]
    with pytest.raises(CommandError, match=f"no data from this .*--timeline {shop.timeline.name}"):
        raftctl(*backup)
    assert f"as of index {last} (" in raftctl(*backup, "--timeline", shop.timeline.name)


def test_a_second_cluster_in_the_same_archive_is_named(shop: Shop, tmp_path: Path) -> None:
    index = shop.write(sql("INSERT INTO shop_order VALUES (1, 1)"), sql("DELETE FROM shop_order"))
    shop.flush()
    with closing(Shop(tmp_path / "new", cluster_id=b"\xee" * 16, time_ms=at("15:00"))) as new:
        new.order(2)
    shutil.copytree(new.directory, shop.directory, dirs_exist_ok=True)
    old = shop.timeline.name

    told = raftctl("backup", tmp_path / "b", "--as-of", index)
    assert f"The selected timeline is {new.timeline.name} (" in told
    assert f"Use --timeline to select another: {old} (" in told
    assert "This cluster's timeline begins" in history()["notes"][1]
    assert f"add: --timeline {old}" in history()["notes"][0]
    assert f" --timeline {old}\n" in history_text("2025-06-02 9:00")
