"""Writes archives without nodes."""

from __future__ import annotations

import io
import sqlite3
import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from raftdjango.formats.archive import Archive, ArchiveFile, Timeline, files
from raftdjango.formats.archive.writing import split_into_segments, write_base, write_segment
from raftdjango.formats.entries import (
    Barrier,
    Body,
    Command,
    FormCluster,
    RaiseFormatVersion,
    encode_command,
)
from raftdjango.formats.entries.commands import FORMAT_VERSION
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.entries.origins import Origin
from raftdjango.node.applier import Applier, ApplyGate, LogEntry, open_database
from raftdjango.utils.files.locations import DirectoryLocation, Location

CLUSTER_ID = bytes(range(16))
START_MS = 1_800_000_000_000


class ArchivedDatabase:
    """A database with a real applier, whose entries go to an archive.

    It begins with two entries that form the cluster, and a base backup:

        with closing(ArchivedDatabase(directory, tmp_path / "db")) as source:
            source.apply(WriteSet(source.applier.state.schema_version, (...,)), time_ms=...)
            source.flush()  # Ends a segment. So does `close`.
            source.base()

    For a `Restore`, set `source.applier.find_file`, apply it, and call `base()`.
    """

    def __init__(
        self,
        place: Path | Location,
        database: Path,
        *,
        group: str = "default",
        cluster_id: bytes = CLUSTER_ID,
        time_ms: int = START_MS,
    ) -> None:
        if not isinstance(place, Location):
            place.mkdir(exist_ok=True)
            place = DirectoryLocation(place)
        self.archive = Archive(place, group)
        self.timeline: Timeline = self.archive.timeline(f"{cluster_id.hex()}-1")
        self.connection = open_database(database)
        self.applier = Applier(self.connection)
        self.applier.prepare()
        self.last = FeedEntry(0, 0, 0, time_ms, None)
        self._now_ms = time_ms
        self._pending: list[FeedEntry] = []
        self._after_ms = -1
        self.clock_ms = 0
        """How far the writer's wall clock is ahead."""
        self.holds_time = False
        """Whether timestamps pause when the clock is set back. In 0.3 they ran backwards."""
        nodes = (("n1", "http://127.0.0.1:7001"),)
        self.apply(
            FormCluster(cluster_id, group, nodes),
            RaiseFormatVersion(FORMAT_VERSION),
            time_ms=time_ms,
        )
        self.base()

    def apply(
        self,
        *bodies: Body | Command | None,
        time_ms: int | None = None,
        rejection: str = "",
        origin: Origin | None = None,
    ) -> FeedEntry:
        """Apply entries in one batch, by default a second after the last. Return the last entry.

        Passing `time_ms` starts a new term, as if the cluster had been down until then.
        """
        term = self.last.term + (time_ms is not None)
        self._now_ms = self._now_ms + 1000 if time_ms is None else time_ms
        time_ms = max(self._now_ms + self.clock_ms, self.holds_time * self.last.time_ms)
        log = []
        for index, body in enumerate(bodies, self.last.index + 1):
            cluster_ms = self.last.cluster_ms + 1000
            if not isinstance(body, Command | None):
                body = Command(index.to_bytes(24, "big"), cluster_ms + 10_000, body)
            command = body and encode_command(body, format_version=FORMAT_VERSION, origin=origin)
            log.append(LogEntry(index, term, cluster_ms, command))
        self.applier.gate = ApplyGate({entry.index: rejection for entry in log if rejection})
        for entry, done in zip(log, self.applier.apply_batch(log), strict=True):
            self.last = FeedEntry(
                entry.index, term, entry.time_ms, time_ms, entry.command, done.recorded, rejection
            )
            self._pending.append(self.last)
        return self.last

    def flush(self, directory: str = files.RECENT) -> list[ArchiveFile]:
        """Write the entries applied since the last call, in as many segments as they need."""
        written = []
        for segment in split_into_segments(self._pending):
            written.append(
                write_segment(
                    self.timeline,
                    segment,
                    after_ms=self._after_ms,
                    machine="n1",
                    directory=directory,
                )
            )
            self._after_ms = segment[-1].cluster_ms
        self._pending = []
        return written

    def base(self) -> ArchiveFile:
        """Write a base backup of the current database."""
        with tempfile.TemporaryDirectory() as directory:  # Old SQLite has no serialize().
            with closing(sqlite3.connect(file := Path(directory, "base"))) as copy:
                copy.execute("PRAGMA synchronous = OFF")
                self.connection.backup(copy)
            data = io.BytesIO(file.read_bytes())
        return write_base(self.timeline, data, io.BytesIO(), entry=self.last, machine="n1")

    def idle(self, seconds: float) -> None:
        """Let time pass while the cluster runs."""
        self._now_ms += int(1000 * seconds)
        self.last = replace(self.last, cluster_ms=self.last.cluster_ms + int(1000 * seconds))

    def become(self, name: str, time_ms: int | None = None) -> None:
        """Switch to another timeline, as after `raftctl recover` or a disk rollback."""
        self.flush()
        self.timeline = self.archive.timeline(name)
        self.connection.execute(
            "UPDATE raftdjango_state SET cluster_id = ?", (self.timeline.cluster_id,)
        )
        self.applier.prepare()
        self.apply(Barrier(), time_ms=time_ms)
        self.base()
        self.flush()

    def close(self) -> None:
        self.flush()
        self.applier.finish_checkpoint()
        self.connection.close()
