"""`python -m tests.system.archive.proof` compares restored files with earlier database states.

The workloads run with their faults, and the nodes archive to a real S3 server. Meanwhile a witness
reads the nodes' files with plain SQLite. Finally all machines lose their disks, and `raftctl backup
--as-of` must reproduce the states that the witness saw.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import random
import shutil
import signal
import sqlite3
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import django

from raftdjango.formats.archive import Archive, Timeline
from raftdjango.formats.archive.reader import TimelineSelector
from raftdjango.formats.entries import entry_pb2
from raftdjango.utils.files.locations import DirectoryLocation, StorageLocation
from tests.support.archive.s3 import S3Server
from tests.support.harness import applied_index, dump
from tests.support.waiting import wait_until
from tests.system.workloads import nemesis
from tests.system.workloads.cluster import WorkloadCluster

LOOK_S = 0.2
LATENESS_MS = 1500
"""How far an entry's archived timestamp may lag the witness's time on an overloaded machine."""


class Sighting(NamedTuple):
    """The contents of a node's database file when the witness read it."""

    cluster_id: bytes
    index: int
    time_ms: int
    digests: dict[str, str]


class ArchivingCluster(WorkloadCluster):
    def __init__(self, directory: Path, server: S3Server | None) -> None:
        super().__init__(directory)
        self.server = server
        self.django_settings = "tests.system.archive.settings"
        self.settings["ARCHIVE"] = "archive" if server else str(directory / "archive")

    def environment(self, name: str) -> dict[str, str]:
        s3 = {"ARCHIVE_S3": json.dumps(self.server.options)} if self.server else {}
        return super().environment(name) | s3


def kill_writer(cluster: ArchivingCluster, rng: random.Random) -> str:
    """Kill the node that writes the archive, and keep it down until another node takes over."""

    def writer(name: str) -> str | None:
        return (cluster.status(name).get("archive") or {}).get("writer")

    victim = wait_until(lambda: writer(cluster.leader()), "a writer")
    cluster.kill(victim)
    other = rng.choice([name for name in cluster.names if name != victim])
    next_one = wait_until(lambda: (name := writer(other)) != victim and name, "another writer")
    cluster.start(victim)
    return f"{next_one} took over from {victim}"


def lose_storage(cluster: ArchivingCluster, rng: random.Random) -> str:
    """Take the storage offline, and kill a node while writes continue."""
    directory = cluster.directory / "archive"
    if cluster.server:
        cluster.server.kill()
    else:
        directory.rename(directory.with_name("away"))
    nemesis.progress(cluster, *cluster.names)
    cluster.kill(victim := rng.choice(cluster.names))
    cluster.start(victim)
    time.sleep(rng.uniform(2, 6))
    nemesis.progress(cluster, *cluster.names)
    if cluster.server:
        cluster.server.start()
    else:
        directory.with_name("away").rename(directory)
    return f"writes went on, and {victim} was killed"


def pause_storage(cluster: ArchivingCluster, rng: random.Random) -> str:
    """Make the storage unresponsive, and stop a node while writes continue."""
    if cluster.server is None:
        return "a directory cannot be paused"
    cluster.server.signal(signal.SIGSTOP)
    time.sleep(rng.uniform(4, 8))
    nemesis.progress(cluster, *cluster.names)
    victim = rng.choice(cluster.names)
    assert cluster.stop(victim) == 0
    cluster.start(victim)
    cluster.server.signal(signal.SIGCONT)
    return f"writes went on, and {victim} stopped cleanly"


OWN_FAULTS = {
    "kill-writer": kill_writer,
    "lose-storage": lose_storage,
    "pause-storage": pause_storage,
}


def digests(tables: dict[str, list[tuple[object, ...]]]) -> dict[str, str]:
    """Return digests of the schema and of each table, ignoring the data that backups omit."""
    own = ("raftdjango_", "sqlite_sequence")
    tables["sqlite_master"] = [
        row for row in tables["sqlite_master"] if not f"{row[2]}".startswith(own)
    ]
    return {
        name: hashlib.sha256(repr(rows).encode()).hexdigest()
        for name, rows in tables.items()
        if not name.startswith(own)
    }


@contextmanager
def witnessed(cluster: WorkloadCluster, rng: random.Random) -> Iterator[list[Sighting]]:
    """Repeatedly sample the database file of a random node."""
    seen: list[Sighting] = []
    stop = threading.Event()

    def look() -> None:
        while not stop.wait(LOOK_S):
            with suppress(sqlite3.Error, LookupError):  # Some faults corrupt or delete the file.
                tables = dump(cluster.database(rng.choice(cluster.names)))
                if tables.get("auth_group"):
                    continue  # The `resync` fault wrote this directly to one node's file.
                _, _, index, _, _, _, cluster_id, _ = tables["raftdjango_state"][0]
                seen.append(Sighting(cluster_id, index, time.time_ns() // 10**6, digests(tables)))

    thread = threading.Thread(target=look)
    thread.start()
    try:
        yield seen
    finally:
        stop.set()
        thread.join()


def prove(
    directory: Path,
    *,
    workloads: Sequence[str],
    faults: Sequence[str],
    seconds: float,
    moments: int,
    seed: int,
    has_s3: bool = True,
) -> list[str]:
    """Run the proof, and return the lines of its report. Raise if a check fails."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        server = stack.enter_context(closing(S3Server(directory / "s3"))) if has_s3 else None
        if server:
            server.launch()
            server.make_bucket()
        else:
            (directory / "archive").mkdir()
        place = (
            StorageLocation("S3", server.storage())
            if server
            else DirectoryLocation(directory / "archive")
        )
        archive = Archive(place, "default")
        cluster = stack.enter_context(ArchivingCluster(directory, server))
        stack.enter_context(mock.patch.dict(nemesis.FAULTS, OWN_FAULTS))
        cluster.begin(workloads, 1, seed, seconds)
        faulting = nemesis.Nemesis(cluster, tuple(faults), seed)
        _wait_for(archive, lambda timeline: timeline.bases)
        with witnessed(cluster, rng) as seen:
            faulting.run(seconds, calm_s=0.5)
            cluster.finish()
        cluster.assert_equal()
        last = applied_index(cluster.database("n1"))
        _wait_for(archive, lambda timeline: timeline.bases_for(last))
        cluster.dismiss_workers()
        cluster.kill()
        for name in cluster.names:
            cluster.lose_disk(name)
        timelines = {timeline.cluster_id: timeline for timeline in archive.timelines()}
        assert len(timelines) == len(archive.timeline_names()), (
            f"a history has forked: {archive.timeline_names()}"
        )
        kept = _kept(seen, list(timelines.values()))
        chosen = rng.sample(kept, min(moments, len(kept)))
        worker = cluster.worker("n1", ARCHIVE_SCRIPTS="tests.system.archive.scripts")
        for sighting in chosen:
            timeline = timelines[sighting.cluster_id]
            file = directory / "as-of.sqlite3"
            options = "--as-of", str(sighting.index), "--timeline", timeline.name
            worker.call("raftctl", "backup", str(file), *options)
            wrong = {name for name, _ in digests(dump(file)).items() ^ sighting.digests.items()}
            assert not wrong, (
                f"entry {sighting.index} of {timeline.name} differs in {sorted(wrong)}"
            )
            _check_time(timeline, sighting)
        cluster.assert_quiet_logs()
        return [
            *(f"{name}: {proof}" for name, _, _, proof in faulting.happened),
            *map(_described, timelines.values()),
            f"{len(chosen)} of {len(kept)} witnessed moments were made into files, and all are equal.",
        ]


def _wait_for(archive: Archive, condition: Callable[[Timeline], object]) -> None:
    """Wait until the newest timeline meets a condition.

    Poll slowly, because frequent listings would put load on the server.
    """
    wait_until(lambda: time.sleep(LOOK_S) or any(map(condition, archive.timelines()[-1:])), "it")


def _kept(seen: list[Sighting], timelines: list[Timeline]) -> list[Sighting]:
    """Return one sighting per expected restore point, and assert that the archive has no gap.

    Only the seconds around a recovery may be missing: the end of one cluster, and the start of the
    next.
    """
    kept: dict[tuple[bytes, int], Sighting] = {}
    for timeline in timelines:
        spans = timeline.spans()
        assert len(spans) == 1 or (not spans and timeline is not timelines[-1]), spans
        for sighting in seen:
            if sighting.cluster_id == timeline.cluster_id and timeline.bases_for(sighting.index):
                kept.setdefault((sighting.cluster_id, sighting.index), sighting)
    if len(timelines) == 1:
        assert len(kept) == len({sighting.index for sighting in seen if sighting.cluster_id})
    return list(kept.values())


def _check_time(timeline: Timeline, seen: Sighting) -> None:
    """Check that an entry's timestamp is after its proposal and before the witness saw it."""
    entry = next(timeline.entries(seen.index, seen.index))
    assert TimelineSelector([timeline]).at_time(seen.time_ms + LATENESS_MS).index >= seen.index, (
        seen[:3],
        entry,
    )
    if entry.command:
        begun_ns = int.from_bytes(entry_pb2.Command.FromString(entry.command).proposal_id[:8])
        # The proposals of some faults have random ids.
        if abs(begun_ns // 10**6 - seen.time_ms) < 10**6:
            assert begun_ns // 10**6 <= entry.time_ms + 50, (seen[:3], entry)


def _described(timeline: Timeline) -> str:
    writers = ", ".join(sorted({segment.machine for segment in timeline.segments}))
    reach = " and ".join(f"{span.first} to {span.last}" for span in timeline.spans())
    return (
        f"{timeline.name}: entries {reach}, in {len(timeline.bases)} bases and "
        f"{len(timeline.segments)} segments by {writers}"
    )


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()
    from tests.system.workloads.kinds import DEFAULT_WORKLOADS

    faults = [*nemesis.FAULTS, *OWN_FAULTS]
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.archive.proof", description=__doc__
    )
    parser.add_argument(
        "--workloads", nargs="+", choices=DEFAULT_WORKLOADS, default=list(DEFAULT_WORKLOADS)
    )
    parser.add_argument("--faults", nargs="+", choices=faults, default=faults)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--moments", type=int, default=100)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument(
        "--no-s3", dest="has_s3", action="store_false", help="archive to a directory"
    )
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="archive-"))
    sys.stdout.write(f"seed {options.seed}, in {directory}\n")
    sys.stdout.flush()
    sys.stdout.writelines(f"{line}\n" for line in prove(directory, **vars(options)))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
