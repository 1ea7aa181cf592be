"""The reader finds restore points by time and index, and reports corrupt or missing files."""

from __future__ import annotations

import errno
import shutil
import sqlite3
import stat
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest
from django.core.files.storage import InMemoryStorage

from raftdjango.formats.archive import ArchiveError, PointInTimeUnreachable, files, open_archive
from raftdjango.formats.archive.reader import TimelineSelector, has_writes
from raftdjango.formats.archive.writing import write_segment
from raftdjango.formats.entries import Barrier, Command, Restore
from raftdjango.utils.files.locations import StorageLocation
from tests.raftdjango.formats.archive.sample_archives import add, at, flip_a_bit
from tests.support.archive.writing import ArchivedDatabase


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def source(directory, tmp_path):
    """An archive with a base backup at index 2, and segments that end at 5, 8 and 11.

    The time of entry N is N - 2 seconds after the start.
    """
    with closing(ArchivedDatabase(directory, tmp_path / "db")) as source:
        for _ in range(3):
            add(source, 3)
        source.timeline.refresh()
        yield source


def any_of(archive):
    return TimelineSelector(archive.find_timelines(""))


def test_a_time_gives_the_last_entry_up_to_it(source, directory):
    archive = open_archive("default", directory)
    times = [0, 0.999, 1, 3, 3.5, 4, 9, 1000]
    assert [any_of(archive).at_time(at(seconds)).index for seconds in times] == [
        2,
        2,
        3,
        5,
        5,
        6,
        11,
        11,
    ]
    assert any_of(archive).at_index(7).time_ms == at(5)
    with pytest.raises(PointInTimeUnreachable, match=r"begins after .* No earlier restore point"):
        any_of(archive).at_time(at(-1))
    with pytest.raises(PointInTimeUnreachable, match=r"ends before entry 20\. .* is entry 11 at"):
        any_of(archive).at_index(20)


def test_entries_come_back_as_they_were_written(source):
    twice = Command(b"twice", 0, Barrier())
    written = [source.apply(body) for body in (None, twice, twice, Command(b"late", 1, Barrier()))]
    written.append(source.apply(Barrier(), rejection="it never ends"))
    source.flush()
    read = list(source.archive.timelines()[0].entries(12, 16))
    assert read == written
    assert [entry.is_applied for entry in read] == [False, True, False, False, False]


def test_only_the_owner_can_read_the_files(source, directory):
    assert {stat.S_IMODE(path.stat().st_mode) for path in directory.rglob("*")} == {0o600, 0o700}


@pytest.mark.parametrize("fault", ["flipped", "cut", "deleted", "deleted after the listing"])
def test_corrupt_or_missing_segment_is_reported_with_last_restore_point(source, directory, fault):
    timeline = source.timeline
    segment = source.timeline.segments[1]
    path = directory / segment.name
    if fault == "flipped":
        flip_a_bit(path)
    elif fault == "cut":
        path.write_bytes(path.read_bytes()[:-3])
    else:
        path.unlink()
    if fault == "deleted":
        timeline.refresh()
    with pytest.raises(PointInTimeUnreachable) as raised:
        list(timeline.entries(3, 11))
    assert ("Entries 6 to 8 are missing" if fault == "deleted" else segment.name) in str(
        raised.value
    )
    assert (raised.value.latest.index, raised.value.latest.time_ms) == (5, at(3))
    for seconds in (3.5, 5, 8):
        with pytest.raises(PointInTimeUnreachable, match="is entry 5 at"):
            TimelineSelector([timeline]).at_time(at(seconds))
    source.base()
    assert any_of(source.archive).at_time(at(9)).index == 11


def test_corrupt_base_backup_falls_back_to_an_older_base(source, directory, tmp_path):
    newer = source.base()
    path = tmp_path / "fetched"
    assert source.archive.timelines()[0].fetch_base(11, path) == 11
    flip_a_bit(directory / newer.name)
    (timeline,) = source.archive.timelines()
    assert timeline.fetch_base(11, path) == 2
    with closing(sqlite3.connect(path)) as base:
        assert base.execute("SELECT applied_index FROM raftdjango_state").fetchall() == [(2,)]
    flip_a_bit(directory / (older := timeline.bases[0]).name)
    with pytest.raises(
        PointInTimeUnreachable, match=f"{older.name} is corrupt.* No earlier restore point"
    ):
        timeline.fetch_base(11, path)


def test_a_restore_is_reached_only_by_its_own_base(source, tmp_path):
    sqlite3.connect(file := tmp_path / "restored").close()
    source.applier.find_file = lambda digest: file
    source.apply(Restore(bytes(32)))
    source.flush()
    with pytest.raises(
        PointInTimeUnreachable, match=r"Entry 12 restored the database.* is entry 11 at"
    ):
        any_of(source.archive).at_index(12)
    source.base()
    add(source, 2)
    (timeline,) = source.archive.timelines()
    assert [span[:2] for span in timeline.spans()] == [(2, 14)]
    assert [[base.last for base in timeline.bases_for(index)] for index in (11, 14)] == [[2], [12]]


def test_segments_may_overlap_and_be_merged_under_a_reader(source, directory):
    timeline = source.timeline
    entries = list(timeline.entries(1, 11))
    reading = timeline.entries(1, 11)
    first = next(reading)
    for part in (entries[:7], entries[3:9], entries[8:]):
        write_segment(timeline, part, after_ms=-1, machine="n.2", directory=files.MERGED)
    shutil.rmtree(directory / timeline.path / files.RECENT)
    assert [first, *reading] == entries
    assert TimelineSelector([timeline]).at_time(at(6)).index == 8


@pytest.mark.parametrize("first", [10, 12])
def test_entries_of_two_histories_are_never_joined(source, first):
    timeline = source.timeline
    other = [replace(source.last, index=index, cluster_ms=77) for index in range(first, 14)]
    write_segment(timeline, other, after_ms=77, machine="n1")
    timeline.refresh()
    with pytest.raises(PointInTimeUnreachable, match="belongs to a different history"):
        list(timeline.entries(3, 13))


def test_clocks_that_differ_a_little_give_the_earlier_entry(source):
    add(source, 3, at(8.4))
    restore_point = any_of(source.archive).at_time(at(8.5))
    assert restore_point.index == 10


def test_time_selects_a_cluster_unless_clusters_overlap(source, directory, tmp_path):
    archive = source.archive
    later = ArchivedDatabase(directory, tmp_path / "later", cluster_id=b"\xaa", time_ms=at(60))
    later.close()
    found = [any_of(archive).at_time(at(seconds)).timeline.cluster_id for seconds in (5, 59, 60)]
    assert found == [source.timeline.cluster_id] * 2 + [b"\xaa"]
    add(source, 1, at(70))
    with pytest.raises(ArchiveError, match=r"Several clusters .* aa-1 \("):
        any_of(archive).at_time(at(65))
    assert TimelineSelector(archive.find_timelines("0001")).at_time(at(65)).index == 11
    with pytest.raises(ArchiveError, match="has no timeline bb"):
        archive.find_timelines("bb")


def test_a_storage_may_add_to_a_name_but_not_replace_it(tmp_path):
    storage = InMemoryStorage()
    with closing(ArchivedDatabase(StorageLocation("memory", storage), tmp_path / "db")) as source:
        source.base()
        first, second = source.archive.timelines()[0].bases
        assert first.name != second.name
        assert any_of(source.archive).at_index(2).timeline.fetch_base(2, tmp_path / "base") == 2
        storage.get_available_name = lambda name, max_length: "random"
        with pytest.raises(ArchiveError, match="the storage renamed"):
            source.base()
        del storage.get_available_name


def test_empty_and_missing_directories_give_different_errors(tmp_path):
    with pytest.raises(ArchiveError, match="no archive of default in"):
        any_of(open_archive("default", tmp_path))
    with pytest.raises(ArchiveError, match=r"does not exist\. Create or mount it"):
        any_of(open_archive("default", tmp_path / "gone"))


def test_a_newer_format_asks_for_an_upgrade(source, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(files, "FORMAT", 2)
        add(source, 1)
    with pytest.raises(ArchiveError, match="Upgrade raftdjango on this machine"):
        any_of(source.archive).at_index(12)


@pytest.mark.parametrize("is_decodable", [True, False])
def test_segment_with_valid_checksum_but_wrong_content_is_not_replayed(source, is_decodable):
    timeline = source.timeline
    after_ms = source.last.cluster_ms
    content = files.encode_segment([source.last], after_ms) if is_decodable else b"no segment"
    with mock.patch.object(files, "encode_segment", return_value=content):
        add(source, 1)
    timeline.refresh()
    with pytest.raises(PointInTimeUnreachable, match="is corrupt"):
        next(timeline.entries(12, 12))
    assert timeline.latest().index == 11


@pytest.mark.parametrize("position", [0, 1, 2])
def test_timeline_with_an_unreadable_segment_may_have_writes(source, directory, position):
    timeline = source.timeline
    entries = list(timeline.entries(1, 11))
    flip_a_bit(directory / timeline.segments[position].name)
    # The first call removes the segment from the timeline's listing.
    assert [has_writes(timeline) for _ in range(2)] == [True, True]
    write_segment(timeline, entries, after_ms=files.UNKNOWN_TIME_MS, machine="n2")
    timeline.refresh()
    assert not has_writes(timeline)


def test_timeline_with_only_a_base_backup_may_have_writes(source, directory):
    for segment in source.timeline.segments:
        (directory / segment.name).unlink()
    source.timeline.refresh()
    assert has_writes(source.timeline)


def test_partly_extracted_base_backup_is_an_error(source, tmp_path):
    progress = mock.Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    with pytest.raises(ArchiveError, match=r"Cannot extract .* No space left"):
        source.timeline.fetch_base(11, tmp_path / "fetched", progress)
    assert source.timeline.fetch_base(11, tmp_path / "fetched") == 2
