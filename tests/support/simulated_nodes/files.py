"""Faults that affect a whole database: a write by another program, and a restore."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import FORMAT_VERSION, Restore
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.ops.backups.plain_sqlite import make_ordinary
from tests.support.simulated_nodes.clockwork import PROCESS
from tests.support.simulated_nodes.workers import Worker

DIGEST_BYTES = 32
BY_HAND = "a program wrote to a database"


def restore(world, machine) -> None:
    """Propose a restore. One node may not have received the uploaded file."""
    if not machine.serves or machine.status()["level"] < FORMAT_VERSION:
        return
    names = [node.name for node in world.machines] if len(world.machines) > 2 else []
    missing_on = world.rng.choice(["", *names]).encode()
    digest = missing_on + b" " + world.rng.randbytes(DIGEST_BYTES - len(missing_on) - 1)
    worker = Worker(world, machine, 0)
    with suppress(CommitUncertain, ClusterUnavailable):
        worker.propose(Restore(digest))
        world.coverage["a file became the database"] += 1
    worker.client.close()


def found(given: UploadedFiles, digest: bytes) -> Path | None:
    """Replaces `UploadedFiles.find`. Returns the current data, so a restore loses no writes."""
    if digest.split(b" ")[0] == PROCESS.get().name.encode():
        return None
    path = given._directory / digest.hex()
    path.parent.mkdir(exist_ok=True)
    path.unlink(missing_ok=True)
    with (
        closing(sqlite3.connect(given._database)) as source,
        closing(sqlite3.connect(path, isolation_level=None)) as copy,
    ):
        source.backup(copy)
        copy.execute("PRAGMA journal_mode = DELETE")
        make_ordinary(copy)
    return path


def write_by_hand(world, machine) -> None:
    """Write to a node's database directly, which must be detected and make the node resync.

    This happens at most once per run, so that a majority keeps the correct data.
    """
    staying = len(world.machines) - len(world.leaving)
    if staying > 2 and not world.coverage[BY_HAND] and machine.serves:
        if machine.group().state.opened.connection.in_transaction:
            return  # The applier is applying a slow entry, and holds SQLite's write lock.
        with closing(sqlite3.connect(machine.database)) as shell:
            if not shell.execute("PRAGMA table_info(note)").fetchall():
                return  # A power cut lost the table, and it has not been reapplied yet.
            world.coverage[BY_HAND] += 1
            shell.execute("INSERT INTO note VALUES (-1, 'by hand')")
            shell.commit()
