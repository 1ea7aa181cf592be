"""Merging and pruning preserve all retained restore points, even when interrupted."""

from __future__ import annotations

import itertools
import sqlite3
from collections import deque
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.formats.archive import ArchiveError, files, retention
from raftdjango.formats.archive.writing import write_segment
from raftdjango.formats.entries import Barrier, Pins, Statement, WriteSet
from raftdjango.formats.sql.schema import database_path
from raftdjango.node.archiving import base_schedule, maintenance
from raftdjango.utils.files.locations import StorageLocation
from tests.raftdjango.formats.archive.sample_archives import add, at, flip_a_bit
from tests.support.archive.storages import SlowListing
from tests.support.archive.writing import ArchivedDatabase


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def source(directory, tmp_path):
    with closing(ArchivedDatabase(directory, tmp_path / "db")) as source:
        yield filled(source)


def filled(source):
    """An archive with base backups at indexes 2, 8, 14 and 20.

    The time of entry N is N - 2 seconds after the start.
    """
    for _ in range(3):
        for _ in range(3):
            add(source, 2)
        source.base()
    source.timeline.refresh()
    return source


def merge(timeline, check_stop=lambda: None):
    list(
        retention.merge(
            timeline,
            deque(retention.unmerged_segments(timeline)),
            machine="n2",
            check_stop=check_stop,
        )
    )
    timeline.refresh()


def ranges(timeline):
    timeline.refresh()
    return [(segment.first, segment.last) for segment in timeline.segments]


def make_maintenance(source, *, kept_s=10**6):
    snapshots = []

    def verified_snapshot(check_stop):
        snapshots.append(path := directory / "copy")
        with closing(sqlite3.connect(path)) as copy:
            source.connection.backup(copy)
        return nullcontext((source.last.index, path))

    directory = Path(database_path(source.connection)).parent
    maintainer = maintenance.TimelineMaintenance(
        source.archive,
        source.timeline.name,
        staging=SimpleNamespace(
            restore_indexes=list,
            verified_snapshot=verified_snapshot,
            directory=directory,
            database_bytes=lambda: 100_000,
        ),
        machine="n1",
        retention_ms=1000 * kept_s,
        check_stop=lambda: None,
        check_space=lambda size: None,
    )
    return maintainer, snapshots


def run(maintainer, source, cluster_ms=None, base_required_after=0):
    maintainer.run(
        is_writer=True,
        is_trusted=True,
        cluster_ms=cluster_ms or source.last.cluster_ms,
        base_required_after=base_required_after,
    )


def test_merging_leaves_few_files_with_the_same_entries(source, monkeypatch):
    timeline = source.timeline
    entries = list(timeline.entries(1, 20))
    write_segment(timeline, entries[4:9], after_ms=entries[3].cluster_ms, machine="n3")
    timeline.refresh()
    monkeypatch.setattr(files, "SEGMENT_BYTES", 3000)
    merge(timeline)
    retention.delete_merged(timeline, lambda: None)
    assert ranges(timeline) == [(1, 13), (14, 20), (19, 20)]
    assert list(timeline.entries(1, 20)) == entries


def test_source_segments_are_kept_if_the_merged_segment_is_corrupt(source, directory):
    timeline = source.timeline
    before = ranges(source.timeline)
    merge(timeline)
    flip_a_bit(directory / timeline.list_files(files.MERGED)[0].name)
    retention.delete_merged(timeline, lambda: None)
    assert ranges(timeline) == before


def test_merging_skips_a_corrupt_segment(source, directory):
    timeline = source.timeline
    flip_a_bit(directory / timeline.segments[2].name)
    merge(timeline)
    retention.delete_merged(timeline, lambda: None)
    assert ranges(timeline) == [(1, 6), (9, 20), (19, 20)]


def test_pruning_can_be_interrupted_anywhere(source):
    for steps in itertools.count():
        (timeline,) = source.archive.timelines()
        allowed = iter(range(min(steps, 1)))
        try:
            retention.prune(
                timeline, lambda base: base.last <= 15, timeline.is_intact, allowed.__next__
            )
            break
        except StopIteration:
            assert source.archive.timelines()[0].bases_for(15)
    assert steps > 5
    assert [span[:2] for span in timeline.spans()] == [(14, 20)]
    assert ranges(timeline) == [(13, 14), (15, 16), (17, 18), (19, 20)]


def test_pruning_does_not_rely_on_a_corrupt_base_backup(source, directory):
    timeline = source.timeline
    flip_a_bit(directory / timeline.bases[2].name)
    oldest = retention.prune(
        timeline, lambda base: base.last <= 15, timeline.is_intact, lambda: None
    )
    assert oldest.last == 8
    assert source.archive.timelines()[0].fetch_base(15, directory / "fetched") == 8


@pytest.mark.parametrize(
    ("clock_s", "cluster_s", "oldest"),
    [(18, 0, 8), (10**8, 0, 8), (-(10**8), 0, 2), (18, 10**8, 8), (10**8, 10**8, 14)],
)
def test_base_backup_expires_only_if_old_by_both_clocks(
    source, monkeypatch, clock_s, cluster_s, oldest
):
    monkeypatch.setattr(maintenance, "unix_ms", lambda: at(clock_s))
    maintainer, _ = make_maintenance(source, kept_s=10)
    run(maintainer, source, source.last.cluster_ms + 1000 * cluster_s)
    assert [span[:2] for span in source.archive.timelines()[0].spans()] == [(oldest, 20)]


def test_another_cluster_is_never_pruned_however_long_it_is_quiet(
    source, directory, tmp_path, monkeypatch
):
    monkeypatch.setattr(maintenance, "unix_ms", lambda: at(1000))
    later = ArchivedDatabase(directory, tmp_path / "later", cluster_id=b"\xaa", time_ms=at(60))
    with closing(later):
        later.flush()
        maintainer, _ = make_maintenance(later, kept_s=10)
        run(maintainer, later, 10**6)
        assert source.archive.timelines()[0].spans()[0][:2] == (2, 20)


def test_timeline_that_the_cluster_has_left_is_never_pruned(source, monkeypatch):
    monkeypatch.setattr(maintenance, "unix_ms", lambda: at(10**6))
    abandoned = source.timeline
    abandoned.refresh()
    before = [*abandoned.bases, *abandoned.segments]
    source.become(f"{abandoned.cluster_id.hex()}-2")
    maintainer, _ = make_maintenance(source, kept_s=10)
    for days in (1, 2, 3):
        run(maintainer, source, days * 86_400_000)
    abandoned.refresh()
    assert [*abandoned.bases, *abandoned.segments] == before


def test_corrupt_recent_segment_triggers_a_new_base_backup(source, directory, monkeypatch):
    monkeypatch.setattr(maintenance, "MERGE_COUNT", 5)
    flip_a_bit(directory / add(source, 1).name)
    add(source, 1)
    maintainer, snapshots = make_maintenance(source)
    run(maintainer, source)
    assert (maintainer.needs_base, snapshots) == (True, [])
    assert "its checksum does not match" in maintainer.corruption_errors[0]
    run(maintainer, source)
    assert [span[:2] for span in maintainer.spans] == [(2, 20), (22, 22)]
    (directory / next(iter(maintainer.timeline.unusable)).name).unlink()
    run(maintainer, source)
    assert not maintainer.corruption_errors


def test_no_base_is_stored_under_the_entry_of_another_history(source):
    mine = source.apply(Barrier())
    theirs = replace(mine, cluster_ms=mine.cluster_ms + 1)
    write_segment(source.timeline, [theirs], after_ms=source._after_ms, machine="n1")
    maintainer, _ = make_maintenance(source)
    with pytest.raises(ArchiveError, match=r"entry 21 of .* was not written by this cluster"):
        run(maintainer, source, base_required_after=20)
    assert source.archive.timelines()[0].bases[-1].last == 20


def test_missing_segment_is_not_reported_as_corrupt(source, directory):
    maintainer, _ = make_maintenance(source)
    segment = add(source, 1)
    content = (directory / segment.name).read_bytes()
    (directory / segment.name).unlink()
    assert not maintainer.timeline.is_intact(segment)
    # Restore the file, so that the survey does not forget the segment.
    (directory / segment.name).write_bytes(content)
    run(maintainer, source)
    assert (list(maintainer.timeline.unusable), maintainer.corruption_errors) == ([segment], [])


def test_a_slow_listing_causes_no_gap_and_no_work_twice(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "MERGE_COUNT", 5)
    storage = SlowListing()
    with closing(ArchivedDatabase(StorageLocation("slow", storage), tmp_path / "db")) as source:
        filled(source).apply(Barrier())
        source.flush()
        storage.settle()
        maintainer, snapshots = make_maintenance(source)
        for _ in range(3):
            run(maintainer, source, base_required_after=20)
            assert len(list(source.archive.timelines()[0].entries(1, 21))) == 21
        storage.settle()
        run(maintainer, source)
        assert (ranges(source.timeline), len(snapshots)) == (
            [(1, 6), (7, 12), (13, 18), (19, 20), (21, 21), (21, 21)],
            1,
        )


def test_a_storage_that_deletes_nothing_still_gets_bases(source, monkeypatch):
    def deny(name):
        raise PermissionError("Access denied")

    add(source, 1)
    monkeypatch.setattr(maintenance, "unix_ms", lambda: at(1000))
    monkeypatch.setattr(source.archive.location, "_delete", deny)
    maintainer, snapshots = make_maintenance(source, kept_s=10)
    with pytest.raises(ArchiveError, match=r"Cannot delete .*: Access denied"):
        run(maintainer, source, 10**6, base_required_after=20)
    assert len(snapshots) == 1


def test_denied_deletions_do_not_download_the_base_backup_at_every_retry(source, monkeypatch):
    location = source.archive.location
    monkeypatch.setattr(maintenance, "unix_ms", lambda: at(1000))
    monkeypatch.setattr(location, "_delete", mock.Mock(side_effect=PermissionError))
    monkeypatch.setattr(location, "read", mock.Mock(wraps=location.read))
    maintainer, _ = make_maintenance(source, kept_s=10)
    for _ in range(3):
        with pytest.raises(ArchiveError, match="Cannot delete"):
            run(maintainer, source, 10**6)
    assert sum(call.args[0].endswith(".base") for call in location.read.mock_calls) == 1


def test_merging_continues_after_a_corrupt_first_segment(source, directory):
    timeline = source.timeline
    flip_a_bit(directory / timeline.segments[0].name)
    merge(timeline)
    retention.delete_merged(timeline, lambda: None)
    assert ranges(timeline) == [(5, 20), (19, 20)]


def test_merging_does_not_join_two_histories(source):
    timeline = source.timeline
    foreign = replace(source.last, index=21)
    write_segment(timeline, [foreign], after_ms=source.last.cluster_ms - 1, machine="n3")
    timeline.refresh()
    merge(timeline)
    retention.delete_merged(timeline, lambda: None)
    timeline.refresh()
    with pytest.raises(ArchiveError, match="different history"):
        list(timeline.entries(1, 21))


def test_required_base_backup_is_taken_before_it_is_due(source):
    add(source, 1)
    maintainer, _ = make_maintenance(source)
    maintainer.run(
        is_writer=True, is_trusted=True, cluster_ms=source.last.cluster_ms, base_required_after=20
    )
    assert source.archive.timelines()[0].bases[-1].last == 21


def test_base_backup_is_not_stored_before_its_entry(source, monkeypatch):
    monkeypatch.setattr(maintenance, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(maintenance, "SEGMENT_POLLS_MAX", 2)
    add(source, 1)
    source.apply(Barrier())
    maintainer, _ = make_maintenance(source)
    with pytest.raises(ArchiveError, match="entry 22 has not been archived"):
        run(maintainer, source, base_required_after=20)
    assert source.archive.timelines()[0].bases[-1].last == 20


def test_base_backup_that_the_storage_corrupts_is_deleted(source, directory, monkeypatch):
    save = source.archive.location.save

    def save_and_corrupt(name, content):
        saved_name = save(name, content)
        flip_a_bit(directory / saved_name)
        return saved_name

    add(source, 1)
    monkeypatch.setattr(source.archive.location, "save", save_and_corrupt)
    with pytest.raises(ArchiveError, match="checksum does not match"):
        source.base()
    assert source.archive.timelines()[0].bases[-1].last == 20


class TestBaseSchedule:
    DAY_S = 86_400

    @pytest.fixture(autouse=True)
    def start(self, source, monkeypatch):
        monkeypatch.setattr(maintenance, "unix_ms", lambda: source.last.time_ms)
        self.source = source
        self.restart()

    def restart(self):
        self.maintainer, self.snapshots = make_maintenance(self.source, kept_s=7 * self.DAY_S)
        run(self.maintainer, self.source)

    def write(self, size):
        sql = f"CREATE TABLE t{self.source.last.index} (a DEFAULT '{'x' * size}')"
        statement = Statement(sql, (), Pins(bytes(16), "2027-01-01 00:00:00.000"))
        schema_version = self.source.applier.state.schema_version
        assert self.source.apply(WriteSet(schema_version, (statement,))).is_applied
        return self.source.flush()[0]

    def days_with_a_base(self, days, daily_bytes=0):
        """Let the days pass, and check that the last week can be restored on each of them."""
        found = []
        for day in range(1, days + 1):
            if daily_bytes:
                self.write(daily_bytes)
            self.source.idle(self.DAY_S)
            add(self.source, 1)
            self.snapshots.clear()
            run(self.maintainer, self.source)
            run(self.maintainer, self.source)  # This run prunes what a new base has made obsolete.
            if self.snapshots:
                found.append(day)
            assert len(self.maintainer.timeline.bases) >= 2
            assert self.retained_days() >= min(day, 7)
        return found

    def retained_days(self):
        return (self.source.last.time_ms - self.maintainer.spans[0].first_ms) // (1000 * self.DAY_S)

    def test_small_changes_cause_one_base_per_retention_period(self):
        assert self.days_with_a_base(20, daily_bytes=100) == [7, 14]
        assert (self.retained_days(), len(self.maintainer.spans)) == (13, 1)
        assert self.days_with_a_base(1) == [1]
        assert self.retained_days() == 7

    @pytest.mark.parametrize(("daily_bytes", "days"), [(20_000, [3]), (60_000, [1, 2, 3, 4])])
    def test_large_log_causes_a_base(self, daily_bytes, days):
        assert self.days_with_a_base(4, daily_bytes) == days

    def test_many_entries_cause_a_base_after_an_hour(self, monkeypatch):
        monkeypatch.setattr(base_schedule, "LARGE_LOG_ENTRIES", 5)
        add(self.source, 5)
        run(self.maintainer, self.source)
        assert not self.snapshots
        run(self.maintainer, self.source, self.source.last.cluster_ms + base_schedule.HOUR_MS)
        assert self.snapshots

    def test_bases_stop_when_the_data_before_the_last_write_has_expired(self):
        segment = self.write(1)
        assert self.days_with_a_base(30) == [7, 14]
        assert self.maintainer.timeline.start.first > segment.last
        assert self.days_with_a_base(1, daily_bytes=1) == [1]

    def test_corrupt_segment_causes_a_base_within_a_day(self, directory):
        flip_a_bit(directory / self.write(1).name)
        assert self.days_with_a_base(2) == [1]

    def test_restart_downloads_nothing_and_does_not_postpone_the_base(self):
        assert self.days_with_a_base(2, 20_000) == []
        with mock.patch.object(self.source.archive.location, "read", side_effect=AssertionError):
            self.restart()
        assert self.days_with_a_base(1, 20_000) == [1]
