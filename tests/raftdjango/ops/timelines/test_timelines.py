"""Commands read the local cluster's timelines, even if other clusters share the archive."""

from __future__ import annotations

import json
import shutil
import sqlite3
from contextlib import ExitStack, closing

import pytest
from django.core.management import CommandError

from raftdjango.cli.text.restore import format_preview
from raftdjango.formats.data_dir.cluster_id import recovered_id
from raftdjango.formats.entries import Barrier, MigrationLock, WriteSet
from raftdjango.node.archiving.other_timelines import ACTIVITY_WINDOW_MS, OtherTimelines
from raftdjango.ops.restore.preview import preview
from raftdjango.ops.timelines import local_cluster
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import Shop, at
from tests.raftdjango.ops.commands import history, history_text, raftctl
from tests.raftdjango.ops.restore.local_database import use_database
from tests.support.archive.writing import ArchivedDatabase


@pytest.fixture
def taken(tmp_path):
    """A function that returns the timeline and index that `--as-of` selects on 2025-06-02."""

    def taken(text, *options):
        text = f"2025-06-02 {text}" if ":" in str(text) else text
        told = raftctl("backup", tmp_path / "then", "--json", "--as-of", text, *options)
        return tuple(json.loads(told)["as_of"][key] for key in ("timeline", "index"))

    return taken


@pytest.fixture
def other(shop, tmp_path):
    """A function that adds a cluster to the shop's archive, with its database at `NAME/source`."""
    with ExitStack() as stack:

        def other(name, clock, *, is_empty=False):
            (directory := tmp_path / name).mkdir()
            (directory / "archive").symlink_to(shop.directory)
            options = {"cluster_id": bytes.fromhex(name * 16), "time_ms": at(clock)}
            if is_empty:
                made = ArchivedDatabase(shop.directory, directory / "source", **options)
            else:
                made = Shop(directory, **options)
            made.flush()
            return stack.enter_context(closing(made))

        yield other


def copy_of(shop, other):
    copy = other("cc", "09:00")
    shutil.rmtree(shop.directory / copy.timeline.path)
    shop.flush()
    shop.connection.backup(copy.connection)
    copy.last = shop.last
    copy._after_ms = shop._after_ms
    copy._now_ms = shop._now_ms
    return copy


def recover(shop):
    shop.become(f"{recovered_id(shop.timeline.cluster_id).hex()}-1")
    return shop.timeline.name


@pytest.mark.usefixtures("on_a_node")
def test_second_site_is_selected_only_with_timeline_option(shop, other, taken):
    last = shop.order(clock="10:00")
    shop.flush()
    staging = other("ee", "11:00")
    staging.order(), staging.write(sql("DELETE FROM shop_order")), staging.flush()

    for text in ("latest", last, "12:00"):
        assert taken(text) == (shop.timeline.name, last)
    assert history()["timeline"] == shop.timeline.name
    with pytest.raises(
        CommandError, match=f"ends before entry 5.*choose another timeline: {staging.timeline.name}"
    ):
        taken(5)
    assert taken(5, "--timeline", "ee") == (staging.timeline.name, 5)


def test_empty_cluster_selects_the_only_site_and_fails_if_there_are_two(
    shop, other, taken, tmp_path, monkeypatch
):
    last = shop.order(clock="10:00")
    shop.flush()
    other("aa", "13:00", is_empty=True)
    other("bb", "14:00", is_empty=True)
    use_database(tmp_path / "bb" / "source", monkeypatch)
    for text in ("latest", last, "now"):
        assert taken(text) == (shop.timeline.name, last)

    other("ee", "09:30")
    for text in ("latest", 3, "now"):
        with pytest.raises(CommandError, match=r"Several clusters wrote .* --timeline"):
            taken(text)
    assert taken("latest", "--timeline", shop.timeline.name) == (shop.timeline.name, last)


@pytest.mark.usefixtures("on_a_node")
def test_a_cluster_whose_tables_were_dropped_keeps_its_own_timeline(shop, other, taken):
    last = shop.write(sql("DROP TABLE shop_line"), sql("DROP TABLE shop_order"))
    shop.flush()
    other("ee", "11:00")
    assert taken(last - 1) == (shop.timeline.name, last - 1)


def test_cluster_with_tables_reads_other_clusters_only_from_other_archive(
    shop, other, taken, tmp_path, monkeypatch
):
    shop.flush()
    shutil.rmtree(shop.directory / other("ee", "11:00").timeline.path)
    use_database(tmp_path / "ee" / "source", monkeypatch)
    for arguments in (["latest"], [3], ["09:00"], [3, "--archive", shop.directory]):
        with pytest.raises(CommandError, match="no data from this machine's cluster"):
            taken(*arguments)
    with pytest.raises(CommandError, match="no data from this machine's cluster"):
        history()
    copied = shutil.copytree(shop.directory, tmp_path / "copied")
    assert taken("latest", "--archive", copied) == (shop.timeline.name, 3)


@pytest.mark.usefixtures("on_a_node")
def test_timelines_from_before_recover_belong_to_the_cluster(shop, taken):
    first = shop.timeline.name
    early = shop.order(clock="10:00")
    shop.flush()
    shop.order(clock="11:00")
    (unarchived,) = shop.flush()
    (shop.directory / unarchived.name).unlink()
    shop.idle(600)
    second = recover(shop)
    middle = shop.order(clock="12:00")
    shop.idle(600)
    third = recover(shop)
    late = shop.order(clock="13:00")
    shop.flush()

    assert taken(early) == (first, early)
    assert taken(middle) == taken("12:05") == (second, middle)
    assert taken("latest") == (third, late)
    assert history("--until", "2025-06-02 10:30")["timeline"] == first
    with pytest.raises(CommandError, match=f"ends before entry {early + 1}"):
        taken("11:05")


def test_site_recovered_from_a_cloned_disk_shares_only_earlier_entries(
    shop, other, taken, tmp_path, monkeypatch
):
    shared = shop.order(clock="10:00")
    staging = copy_of(shop, other)
    later = [shop.order(clock=f"10:{n}0") for n in range(1, 6)]
    shop.flush()
    staging.idle(3600)
    staging.become(f"{recovered_id(shop.timeline.cluster_id).hex()}-1")

    use_database(tmp_path / "source", monkeypatch)
    assert taken("latest") == taken("12:00") == (shop.timeline.name, later[-1])
    use_database(tmp_path / "cc" / "source", monkeypatch)
    assert taken(shared) == (shop.timeline.name, shared)
    for text in ("10:30", later[-1]):
        with pytest.raises(CommandError, match="Use --timeline to choose another"):
            taken(text)
    assert history("--until", "2025-06-02 10:55")["changes"][-1]["index"] == shared


def test_forked_cluster_selects_the_timeline_matching_its_database(
    shop, other, taken, tmp_path, monkeypatch
):
    copy = copy_of(shop, other)
    copy.idle(60)
    copy.become(f"{shop.timeline.cluster_id.hex()}-2")
    last = shop.order()
    shop.flush()
    use_database(tmp_path / "cc" / "source", monkeypatch)
    assert taken("latest") == (copy.timeline.name, last)
    use_database(tmp_path / "source", monkeypatch)
    assert taken("latest") == (shop.timeline.name, last)

    shop.idle(120)
    shop.order()  # This entry is not archived, so it could belong to either timeline.
    with pytest.raises(CommandError, match="history has forked"):
        taken("latest")
    status = {"timeline": shop.timeline.name, "clock_ahead_s": 0}
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: status)
    # This raftnode never archives the entry.
    monkeypatch.setattr(local_cluster, "CATCH_UP_TIMEOUT_S", 0)
    assert taken("latest") == (shop.timeline.name, last)


def test_another_writer_is_a_problem_until_it_has_been_quiet_for_a_day(shop, other, tmp_path):
    shop.flush()
    other_timelines = OtherTimelines(shop.archive, tmp_path / "source")
    other("aa", "08:00")
    other_timelines.refresh(shop.timeline.name, at("12:00"))
    assert (other_timelines.shared_archive_problem, other_timelines.empty_cluster_problem) == (
        "",
        "",
    )
    staging = other("ee", "11:00")
    other_timelines.refresh(shop.timeline.name, at("12:00"))
    assert f", under {staging.timeline.path}. " in other_timelines.shared_archive_problem
    other_timelines.refresh(shop.timeline.name, at("12:00") + ACTIVITY_WINDOW_MS)
    assert not other_timelines.shared_archive_problem


def test_empty_cluster_is_a_problem_only_if_another_timeline_has_data(shop, other, tmp_path):
    shutil.rmtree(shop.directory / shop.timeline.path)
    other("aa", "10:00", is_empty=True)
    new = other("bb", "12:00", is_empty=True)
    new.apply(Barrier()), new.flush()
    other_timelines = OtherTimelines(shop.archive, tmp_path / "bb" / "source")
    other_timelines.refresh(new.timeline.name, at("12:01"))
    assert not other_timelines.empty_cluster_problem
    other("ee", "11:00")
    other_timelines.refresh(new.timeline.name, at("12:01"))
    assert "restore latest'." in other_timelines.empty_cluster_problem


def test_the_problem_of_an_empty_cluster_outlasts_migrate(shop, other, tmp_path):
    shop.flush()
    new = other("bb", "12:00", is_empty=True)
    other_timelines = OtherTimelines(shop.archive, tmp_path / "bb" / "source")
    new.apply(MigrationLock(b"holder", 10**9))
    for table, fence in (("migrated", b"holder"), ("used", b"")):
        create = sql(f"CREATE TABLE {table} (id integer PRIMARY KEY)")
        new.apply(WriteSet(new.applier.state.schema_version, (create,), fence=fence)), new.flush()
        other_timelines.refresh(new.timeline.name, at("12:01"))
        assert bool(other_timelines.empty_cluster_problem) == bool(fence)


def test_control_characters_in_table_names_are_escaped(shop, tmp_path):
    name = "a\x1b[2J\n\x9b\u202e'\\é"
    shop.write(sql(f'CREATE TABLE "{name}" (id integer PRIMARY KEY)'))
    shop.write(sql(f'INSERT INTO "{name}" VALUES (1)'))
    shop.write(sql(f'DELETE FROM "{name}"'))
    shop.flush()
    sqlite3.connect(tmp_path / "empty").close()
    told = history_text("--since", "2025-06-02")
    with pytest.raises(CommandError) as caught:
        history_text("--since", "2025-06-02", "--table", "b\x1b[2J")
    for text in (told, format_preview(preview(tmp_path / "source", tmp_path / "empty"))):
        assert r"a\x1b[2J\n\x9b\u202e'\é" in text
    assert (told + str(caught.value)).replace("\n", "").isprintable()
