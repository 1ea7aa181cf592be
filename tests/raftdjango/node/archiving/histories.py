"""A model of a cluster whose disks can be rolled back, with the real code that archives its log."""

from __future__ import annotations

import io
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

from raftdjango.formats.archive import Archive, ArchiveError
from raftdjango.formats.archive.missing_writes import Records
from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    Barrier,
    Command,
    Insert,
    Table,
    WriteSet,
    encode_apply_result,
    encode_command,
)
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.wire.peer_pb2 import History
from raftdjango.node.archiving.feed import Feed
from raftdjango.node.archiving.missing_writes import MissingWrites
from raftdjango.node.archiving.segments import SegmentWriter
from raftdjango.node.guards import history
from raftdjango.utils.files.locations import Location

CLUSTER_ID = bytes(range(16))
APPLIED = encode_apply_result(ApplyResult(ApplyResultKind.APPLIED))


def insert(table):
    return WriteSet(0, (Insert(Table(table, ("id",), (0,)), (1,)),))


SALE = insert("shop_sale")
ROUTINE = (Barrier(), insert("raft_lock_place"), insert("raft_channel_message"))


class Bucket(Location):
    """A bucket in memory that forbids deletion, and fails once `requests_left` is used up."""

    def __init__(self):
        super().__init__("the bucket")
        self.files = {}
        self.requests_left = float("inf")

    def _request(self):
        self.requests_left -= 1
        if self.requests_left < 0:
            raise OSError("unreachable")

    def _list(self, directory):
        self._request()
        prefix = f"{directory}/"
        below = [
            name.removeprefix(prefix).partition("/")
            for name in self.files
            if name.startswith(prefix)
        ]
        directories = {name for name, slash, _ in below if slash}
        return sorted(directories), [name for name, slash, _ in below if not slash]

    def _save(self, name, file):
        self._request()
        self.files[name] = file.read()
        return name

    def _open(self, name, expected_size):
        self._request()
        return io.BytesIO(self.files[name])

    def _exists(self, name):
        self._request()
        return name in self.files

    def _delete(self, name):
        raise PermissionError("Access denied")


class Node:
    """A member, which also serves as the feed of its own archiver."""

    term_start = Feed.term_start

    def __init__(self, site, name):
        self._site = site
        self.name = name
        self.replace(log=[])

    def replace(self, log):
        """Become an empty machine that has received a snapshot."""
        self.log = list(log)
        self.first_index = len(log) + 1
        self.lose_data_dir()

    def lose_data_dir(self):
        self.data_dir = self._site.directory / f"{self.name}-{next(self._site.numbers)}"
        self.data_dir.mkdir()
        self.restart()

    def restart(self):
        self.writer = None
        self.missing = MissingWrites(self, group="default", data_dir=self.data_dir)

    @property
    def last_index(self):
        return len(self.log)

    @property
    def last_index_as_leader(self):
        return self.last_index if self is self._site.leader else None

    @property
    def _state(self):
        terms = History()
        history.extend(
            terms,
            [SimpleNamespace(index=e.index, term=e.term, time_ms=e.cluster_ms) for e in self.log],
        )
        return SimpleNamespace(history=terms)

    def cluster_ms(self, index):
        # A snapshot records the time of its last entry.
        if max(self.first_index - 1, 1) <= index <= self.last_index:
            return self.log[index - 1].cluster_ms
        return None

    def read(self, after, bytes_max):
        return self.log[after : after + 4]

    def archive(self, *, writes=True):
        """Do what one round of the archiver's segment thread does."""
        site = self._site
        if not self.log:
            return
        with suppress(ArchiveError):
            if self.writer is None:
                self.writer = SegmentWriter(
                    site.archive, self, cluster_id=site.cluster_id, machine=self.name
                )
            writer = self.writer
            writer.poll()
            if writer.index > self.last_index:
                writer.fork_if_diverged(has_all_entries=self is site.leader)
            if writes and self.last_index > max(writer.index, self.first_index - 1):
                writer.write(lambda: None)
            if not writer.is_timeline_uncertain:
                names = site.archive.timeline_names()
                self.missing.check(site.archive, writer, names, is_trusted=True)


class Site:
    def __init__(self, directory, size=1):
        self.directory = directory
        self.bucket = Bucket()
        self.archive = Archive(self.bucket, "default")
        self.cluster_id = CLUSTER_ID
        self.numbers = count(1)
        self.sales = set()
        self.dismissed = set()
        self.nodes = [Node(self, f"n{number + 1}") for number in range(size)]
        self.elect(self.nodes)

    def elect(self, voters):
        """Elect the voter with the best log. Members with other entries are replaced."""
        self.leader = max(
            voters, key=lambda node: ((node.log and node.log[-1].term) or 0, len(node.log))
        )
        log = self.leader.log
        for node in self.nodes:
            if node.log != log[: len(node.log)]:
                node.replace(log)
        self._append(None, term=log[-1].term + 1 if log else 1)

    def commit(self, body=SALE, times=1):
        for _ in range(times):
            command = encode_command(Command(next(self.numbers).to_bytes(24, "big"), 0, body))
            self._append(command, term=self.leader.log[-1].term)
            if body is SALE:
                self.sales.add(command)

    def _append(self, command, term):
        log = self.leader.log
        # No two entries of any history have the same time.
        time_ms = 1000 * next(self.numbers)
        result = APPLIED if command else b""
        log.append(FeedEntry(len(log) + 1, term, time_ms, time_ms, command, result))

    def catch_up(self, node):
        node.log = list(self.leader.log)

    def image(self):
        return {node: (list(node.log), node.first_index) for node in self.nodes}

    def roll_back(self, image, nodes=None, voters=None):
        for node in nodes or self.nodes:
            log, node.first_index = image[node]
            node.log = list(log)
            node.lose_data_dir()
        self.elect(voters or self.nodes)

    def settle(self):
        self.bucket.requests_left = float("inf")
        for _ in range(3):
            self.commit(Barrier())
            for node in self.nodes:
                self.catch_up(node)
            for node in self.nodes:
                node.archive()

    def lacking(self):
        """The oracle: the timeline and index of each archived sale that the cluster is missing."""
        own = {entry.command for entry in self.leader.log}
        archived = {
            (timeline.name, entry.index)
            for timeline in self.archive.timelines()
            for segment in timeline.segments
            for entry in timeline.read_segment(segment)[0]
            if entry.command in self.sales and entry.command not in own
        }
        return archived - self.dismissed

    def findings(self):
        own = self.leader.writer.timeline.name
        timelines = self.archive.timelines()
        return [item for timeline in timelines for item in Records(timeline).open_findings(own)]

    def dismiss(self, finding):
        self.dismissed |= {item for item in self.lacking() if item[0] == finding.timeline}
        Records(self.archive.timeline(finding.timeline)).resolve(finding.first, finding.last)

    @property
    def problems(self):
        return {node.missing.problem for node in self.nodes}
