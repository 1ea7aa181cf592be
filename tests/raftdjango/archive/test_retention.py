"""Merging and pruning preserve all retained restore points, even when interrupted."""

from __future__ import annotations

import itertools
import sqlite3
from collections import deque
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftdjango.archive import ArchiveError, files, retention
from raftdjango.archive.writing import write_segment
from raftdjango.entries import Barrier
from raftdjango.fileio.locations import StorageLocation
from raftdjango.node.archiving import maintenance
from raftdjango.sql.schema import database_path
from tests.raftdjango.archive.sample_archives import add, at, flip_a_bit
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
            restore_indexes=list, verified_snapshot=verified_snapshot, directory=directory
        ),
        machine="n1",
        retention_ms=1000 * kept_s,
        check_stop=lambda: None,
        check_space=lambda size: None,
    )
    return maintainer, snapshots


def run(maintainer, source, cluster_ms=None):
    maintainer.run(
        is_writer=True,
        is_trusted=True,
        cluster_ms=cluster_ms or source.last.cluster_ms,
        base_required_after=0,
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
            retention.prune(timeline, lambda base: base.last <= 15, allowed.__next__)
            break
        except StopIteration:
            assert source.archive.timelines()[0].bases_for(15)
    assert steps > 5
    assert [span[:2] for span in timeline.spans()] == [(14, 20)]
    assert ranges(timeline) == [(13, 14), (15, 16), (17, 18), (19, 20)]


def test_pruning_does_not_rely_on_a_corrupt_base_backup(source, directory):
    timeline = source.timeline
    flip_a_bit(directory / timeline.bases[2].name)
    assert retention.prune(timeline, lambda base: base.last <= 15, lambda: None).last == 8
    assert source.archive.timelines()[0].fetch_base(15, directory / "fetched") == 8


@pytest.mark.parametrize(
    ("clock_s", "cluster_s", "oldest"),
    [(18, 0, 8), (10**8, 0, 8), (-(10**8), 0, 2), (18, 10**8, 8), (10**8, 10**8, 20)],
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
        maintainer, _ = make_maintenance(later, kept_s=10)
        run(maintainer, later, 10**6)
        assert source.archive.timelines()[0].spans()[0][:2] == (2, 20)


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
        run(maintainer, source, 2 * maintenance.BASE_INTERVAL_MS)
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
            run(maintainer, source, 2 * maintenance.BASE_INTERVAL_MS)
            assert len(list(source.archive.timelines()[0].entries(1, 21))) == 21
        storage.settle()
        run(maintainer, source)
        assert (ranges(source.timeline), len(snapshots)) == ([(1, 21), (21, 21)], 1)


def test_a_storage_that_deletes_nothing_still_gets_bases(source, monkeypatch):
    def deny(name):
        raise PermissionError("Access denied")

    add(source, 1)
    monkeypatch.setattr(maintenance, "unix_ms", lambda: at(1000))
    monkeypatch.setattr(source.archive.location, "_delete", deny)
    maintainer, snapshots = make_maintenance(source, kept_s=10)
    with pytest.raises(ArchiveError, match=r"Cannot delete .*: Access denied"):
        run(maintainer, source, 10**6)
    assert len(snapshots) == 1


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
        run(maintainer, source, 2 * maintenance.BASE_INTERVAL_MS)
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
