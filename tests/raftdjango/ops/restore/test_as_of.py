"""Tests of `raftctl history` and `backup --as-of` on a machine that has only the archive."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from django.core.management import CommandError

from raftdjango import conf
from raftdjango.cli.commands import backup as backups
from raftdjango.ops.timelines import restore_points
from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import Shop, at, contents_of, corrupt
from tests.raftdjango.ops.commands import counts, history, history_text, raftctl
from tests.raftdjango.ops.restore.local_database import create_undo_point, use_database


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
    assert history_text("2025-06-02 9:00").endswith("timeline, so they cannot be undone.\n")


def test_backups_are_listed_with_the_archive(shop, settings, tmp_path, monkeypatch):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, "--site staging")
    monkeypatch.setattr(conf, "is_cache_only", lambda group: group != "default")
    shop.order(clock="10:00")
    shop.flush()
    assert "makes no daily backups" in raftctl("backups")
    directory = tmp_path / "backups"
    raftctl("backup", directory, "--all", "--as-of", "latest")
    assert f"raftctl restore {directory} --all" in raftctl("backups", directory)

    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "BACKUPS": directory}
    report = json.loads(raftctl("backups", "--json"))
    assert report["archive"][0]["until"] == "2025-06-02T10:00:00+00:00"
    command = f"raftdjango restore --site staging --node n1 --run {report['runs'][0]['name']}"
    assert command in raftctl("backups")
