"""An archive writer continues another writer's segments only if they share the same history."""

from __future__ import annotations

import shutil

import pytest

from raftdjango.formats.archive import Archive
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.node.archiving.segments import SegmentWriter
from raftdjango.utils.files.locations import DirectoryLocation, StorageLocation
from tests.support.archive.storages import SlowListing


class FakeFeed:
    """A feed whose history diverges from index `forks_at` on."""

    def __init__(self, first_index=1, forks_at=10**9, last_index=0, ahead_ms=0):
        self.first_index = first_index
        self.last_index = last_index
        self._forks_at = forks_at
        self._ahead_ms = ahead_ms

    last_index_as_leader = None

    def term_start(self, index):
        return None

    def cluster_ms(self, index):
        if self.first_index <= index <= self.last_index:
            return 10 * index + (index >= self._forks_at)
        return None

    def read(self, after, bytes_max):
        indexes = range(after + 1, self.last_index + 1)
        return [
            FeedEntry(index, 1, self.cluster_ms(index), index + self._ahead_ms, None)
            for index in indexes
        ]


class Node(SegmentWriter):
    def __init__(self, archive, machine, **feed):
        self.feed = FakeFeed(**feed)
        super().__init__(archive, self.feed, cluster_id=b"\xaa", machine=machine)

    def sees(self, last):
        self.feed.last_index = last
        self.poll()
        return self

    def writes(self):
        self.write(lambda: None)


@pytest.fixture
def archive(tmp_path):
    return Archive(DirectoryLocation(tmp_path), "default")


def written(archive):
    return {
        timeline.name: [
            (segment.first, segment.last, segment.machine) for segment in timeline.segments
        ]
        for timeline in archive.timelines()
    }


def test_only_one_of_two_concurrent_writers_continues(archive):
    one, two = Node(archive, "n1"), Node(archive, "n2")
    one.sees(3).writes()
    one.sees(6), two.sees(6)
    one.writes(), two.writes()
    assert [node.sees(9).is_writer for node in (one, two)] == [False, True]
    two.writes()
    assert [entry.index for entry in archive.timelines()[0].entries(1, 9)] == [*range(1, 10)]


def test_the_unfinished_file_of_a_dead_writer_is_written_again(archive, tmp_path):
    one = Node(archive, "n1")
    one.sees(3).writes()
    one.sees(6).writes()
    (tmp_path / one.end.name).write_bytes(b"")
    Node(archive, "n2").sees(8).writes()
    assert len(list(archive.timelines()[0].entries(1, 8))) == 8


def test_a_writer_trusts_its_own_file_over_a_slow_listing():
    archive = Archive(StorageLocation("slow", storage := SlowListing()), "default")
    one = Node(archive, "n1")
    for last in (2, 4, 6):
        one.sees(last).writes()
    storage.settle()
    assert written(archive) == {"aa-1": [(1, 2, "n1"), (3, 4, "n1"), (5, 6, "n1")]}


def test_an_emptied_archive_is_filled_again(archive, tmp_path):
    one = Node(archive, "n1")
    one.sees(3).writes()
    shutil.rmtree(tmp_path / "default")
    one.sees(5).writes()
    assert written(archive) == {"aa-1": [(1, 5, "n1")]}


@pytest.mark.parametrize("restarts", [False, True])
def test_gap_is_logged_and_filled_by_node_that_has_the_entries(archive, caplog, restarts):
    (one := Node(archive, "n1")).sees(3).writes()
    two = Node(archive, "n2", first_index=7).sees(9)
    assert two.would_leave_gap
    two.writes()
    assert "Entries 4 to 6 have not been archived" in caplog.text
    assert written(archive) == {"aa-1": [(1, 3, "n1"), (7, 9, "n2")]}
    for node in (two, Node(archive, "n1") if restarts else one):
        node.sees(10).fill_gaps(lambda: None)
    assert written(archive) == {"aa-1": [(1, 3, "n1"), (4, 6, "n1"), (7, 9, "n2")]}


@pytest.mark.parametrize("last", [7, 12])
def test_another_history_gets_a_timeline_of_its_own(archive, last):
    Node(archive, "n1").sees(9).writes()
    for name in ("n1", "n2"):
        rolled_back = Node(archive, name, forks_at=5).sees(last)
        rolled_back.fork_if_diverged(has_all_entries=False)
        rolled_back.writes()
    found = written(archive)
    assert found["aa-1"] == [(1, 9, "n1")]
    assert [segment[1] for segment in found["aa-2"]] == [last]
    assert len(found) == 2


def test_a_node_that_only_lags_stays_in_the_timeline(archive):
    Node(archive, "n1").sees(9).writes()
    two = Node(archive, "n2").sees(4)
    two.fork_if_diverged(has_all_entries=True)
    assert two.timeline.name == "aa-1"


def test_restarted_node_keeps_its_timeline_although_clone_has_newer_one(archive):
    Node(archive, "n1").sees(9).writes()
    Node(archive, "n1", forks_at=5).sees(12).writes()
    restarted = Node(archive, "n1", last_index=10).sees(10)
    assert ([*written(archive)], restarted.timeline.name) == (["aa-1", "aa-2"], "aa-1")


@pytest.mark.parametrize(
    ("ahead_ms", "later"),
    [(3, [6, 6, 6, 7]), (3 * 3_600_000, [10_800_003] * 4), (365 * 86_400_000, [4, 5, 6, 7])],
    ids=["noise", "hours", "a year"],
)
@pytest.mark.parametrize("writer", ["n1", "n2"])
def test_entry_times_do_not_decrease_unless_clock_is_over_a_day_behind(
    archive, ahead_ms, later, writer
):
    Node(archive, "n1", ahead_ms=ahead_ms).sees(3).writes()
    node = Node(archive, writer)
    node.sees(5).writes(), node.sees(7).writes()
    assert [entry.time_ms for entry in archive.timelines()[0].entries(4, 7)] == later


def test_entry_times_do_not_decrease_within_a_segment(archive):
    node = Node(archive, "n1").sees(3)
    node.feed.read = lambda after, bytes_max: [
        FeedEntry(index, 1, 10 * index, time_ms, None) for index, time_ms in enumerate((5, 9, 7), 1)
    ]
    node.writes()
    assert [entry.time_ms for entry in archive.timelines()[0].entries(1, 3)] == [5, 9, 9]


def test_a_timeline_that_two_histories_have_written_at_once_is_left_by_both(archive):
    site = Node(archive, "n1")
    copy = Node(archive, "n1", forks_at=4)
    site.sees(3).writes()
    site.sees(8), copy.sees(5)
    site.writes(), copy.writes()
    site.sees(9).writes(), copy.sees(10).writes()
    assert [node.timeline.name for node in (site, copy)] == ["aa-2", "aa-3"]
    assert Node(archive, "n1", last_index=9).sees(9).timeline.name == "aa-2"


def test_new_member_finds_its_timeline_although_clone_has_newer_one(archive):
    (site := Node(archive, "n1")).sees(9).writes()
    Node(archive, "n1", forks_at=5).sees(12).writes()
    new = Node(archive, "n2", first_index=20).sees(21)
    site.sees(21).writes()
    new.sees(22).writes()
    assert written(archive)["aa-1"][-1] == (22, 22, "n2")


def test_node_starts_new_timeline_if_gap_makes_its_timeline_ambiguous(archive):
    Node(archive, "n1").sees(9).writes()
    Node(archive, "n1", forks_at=5).sees(12).writes()
    before = written(archive)
    Node(archive, "n2", first_index=20).sees(21).writes()
    assert written(archive) == before | {"aa-3": [(20, 21, "n2")]}


def test_clone_with_writers_name_does_not_change_the_timeline(archive):
    Node(archive, "n1").sees(3).writes()
    Node(archive, "n1", first_index=7).sees(9).writes()
    before = written(archive)
    copy = Node(archive, "n1", forks_at=5).sees(7)
    copy.fill_gaps(lambda: None)
    assert (copy.is_writer, written(archive)) == (False, before)


def test_cluster_that_was_rolled_back_to_before_its_archive_starts_a_new_timeline(archive):
    Node(archive, "n1", first_index=7).sees(9).writes()
    rolled_back = Node(archive, "n1").sees(4)
    rolled_back.fork_if_diverged(has_all_entries=False)
    assert rolled_back.timeline.name == "aa-1"
    rolled_back.fork_if_diverged(has_all_entries=True)
    assert rolled_back.timeline.name == "aa-2"
