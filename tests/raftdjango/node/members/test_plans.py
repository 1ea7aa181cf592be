"""Installing a snapshot never hides writes that were already visible on the machine."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftcore.types import Membership, SnapshotMeta
from raftdjango.node.context import Context, Process
from raftdjango.node.database.installing import received_snapshot_path
from raftdjango.node.members.plans import (
    FetchedSnapshot,
    ResyncPlan,
    SnapshotInstalled,
    SnapshotTooOld,
    install_snapshot,
)
from raftdjango.node.raft.opening import open_log
from tests.support.node.nodes import GROUP, make_table, run_sql


def metadata_of(database) -> SnapshotMeta:
    with closing(sqlite3.connect(database)) as connection:
        query = "SELECT applied_index, applied_term, time_ms FROM raftdjango_state"
        return SnapshotMeta(*connection.execute(query).fetchone(), Membership(frozenset({"n1"})))


@pytest.mark.parametrize(("gap", "result_type"), [(0, SnapshotInstalled), (1, SnapshotTooOld)])
def test_older_snapshot_is_installed_only_if_the_log_has_all_later_entries(node, gap, result_type):
    client = node.client()
    make_table(client)
    path = node.directory / "older"
    with closing(sqlite3.connect(node.database)) as live, closing(sqlite3.connect(path)) as copy:
        live.backup(copy)
    run_sql(client, "INSERT INTO note VALUES (1, 'first')")
    run_sql(client, "INSERT INTO note VALUES (2, 'second')")
    node.kill()

    older = metadata_of(path)
    visible = metadata_of(node.database)
    context = Context(Process(node.settings), GROUP, node.database)
    with closing(open_log(context.directory)) as log:
        log.compact(visible, through=older.index + gap)
    path.rename(received_snapshot_path(context))
    snapshot = FetchedSnapshot(ResyncPlan(members=(), index_min=1), older, history=b"")
    assert isinstance(install_snapshot(context, snapshot, visible.index), result_type)
    assert node.rows() == [(1, "first"), (2, "second")]
