"""A single node loses nothing if the kernel fails to write its database before a compaction."""

import asyncio
import mmap
import os
import sqlite3
from contextlib import ExitStack, closing, suppress

import pytest

from raftdjango.node.applier.database import open_snapshot
from raftdjango.node.database import syncing
from raftdjango.node.raft import compaction
from tests.support.node.nodes import make_table, run_sql
from tests.support.node.one_node import OneNode
from tests.support.waiting import wait_until

MAP_LOCKED = 0x2000


@pytest.fixture
def node(disk, monkeypatch):
    """A node that has only its database on `disk`, and does not sync it in the background."""
    monkeypatch.setattr(syncing, "SYNC_DELAY_S", 3600)
    monkeypatch.setattr(compaction, "CHECK_INTERVAL_S", 0.05)
    node = OneNode()
    node.database = disk.path / "db.sqlite3"
    with node, ExitStack() as node.pinned_pages:
        make_table(node.client())
        compact(node)
        yield node


def write(node):
    """Insert a note with pages of its own, which no later write changes."""
    run_sql(node.client(), f"INSERT INTO note (text) VALUES ('{'x' * 50_000}')")


def checkpoint(node):
    """Run a checkpoint, and repeat it after an error, as SQLite's automatic checkpoints do."""
    with closing(sqlite3.connect(node.database)) as connection:
        with suppress(sqlite3.OperationalError):
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)")


def compact(node):
    index = node.status()["applied_index"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compaction, "LOG_COMPACT_BYTES", 0)
        wait_until(lambda: write(node) or node.status()["log_first_index"] > index, "a compaction")


def reserve_blocks(path):
    """Append zeros, which SQLite ignores, so that later writes need no allocation.

    If an allocation fails, ext4 discards the pages instead of keeping them in memory.
    """
    with path.open("ab") as file:
        file.write(bytes(8 * 2**20))
        file.flush()
        os.fsync(file.fileno())


def fail_writeback(node, disk, path):
    """Make a write fail, but keep its pages in memory. No repair can bring back evicted pages."""
    with path.open("rb") as file:
        pages = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ)
    node.pinned_pages.enter_context(pages)
    return disk.fail_writeback(path)


def lose_wal_pages(node, disk):
    wal = disk.path / "db.sqlite3-wal"
    reserve_blocks(wal)
    wait_until(lambda: write(node) or fail_writeback(node, disk, wal), "a failed writeback")


def assert_survives_compaction_and_cut(node, disk):
    compact(node)
    notes = node.rows()
    node.pinned_pages.close()
    disk.shut_down()
    node.kill()
    disk.remount()
    node.start()
    assert node.rows("PRAGMA integrity_check") == [("ok",)]
    assert node.rows() == notes


def test_error_in_the_wal_that_another_descriptor_received(node, disk):
    lose_wal_pages(node, disk)
    assert_survives_compaction_and_cut(node, disk)


def test_error_in_the_wal_that_a_killed_raftnode_never_noticed(node, disk, monkeypatch):
    # An application's connection keeps the raftnode from checkpointing when it exits.
    with closing(open_snapshot(node.database)):
        lose_wal_pages(node, disk)
        monkeypatch.setattr(syncing.DatabaseSyncer, "sync_before_closing", lambda self: False)
        node.kill()
        node.start()
    assert_survives_compaction_and_cut(node, disk)


def test_error_in_pages_that_a_partial_checkpoint_copied(node, disk):
    def lose_database_pages():
        write(node)
        with closing(open_snapshot(node.database)):
            write(node)
            reserve_blocks(node.database)
            checkpoint(node)
        return fail_writeback(node, disk, node.database)

    wait_until(lose_database_pages, "a failed writeback")
    checkpoint(node)
    assert_survives_compaction_and_cut(node, disk)


def test_a_stop_between_the_steps_of_a_repair_closes_the_database(node, disk, monkeypatch):
    offload = syncing.offload
    readers = []

    async def never_rewrite(work, *arguments):
        if work.__name__ == "rewrite_database":
            readers.extend(arguments)
            await asyncio.Event().wait()
        return await offload(work, *arguments)

    monkeypatch.setattr(syncing, "offload", never_rewrite)
    lose_wal_pages(node, disk)
    node.kill()
    node.start()
    [reader] = wait_until(lambda: readers, "the repair's reader")
    node.kill()
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        reader.execute("SELECT 1")
