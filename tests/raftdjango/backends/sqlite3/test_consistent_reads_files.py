"""Consistent reads after the database file was lost or replaced, and inside a TestCase."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from django.db import connection, transaction

from raftdjango.backends.sqlite3 import consistent_reads, database_file
from raftdjango.backends.sqlite3.database_file import DatabaseFile
from raftdjango.consistency import at_least, bounded, linearizable
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir.database_marker import record_database
from raftdjango.transaction import transaction_mode
from tests.support.backend.consistency_support import (
    Clock,
    Node,
    balance,
    clock,
    local_by_default,
    node,
)
from tests.support.backend.helpers import applied_index
from tests.support.backend.models import Account

__all__ = ["clock", "local_by_default", "node"]
pytestmark = pytest.mark.usefixtures("local_by_default")

committed = pytest.mark.django_db(transaction=True)


@pytest.fixture
def rebuilt(node: Node, clock: Clock) -> Node:
    """Simulate a database rebuilt from the log, which is behind this process's sync point."""
    proven = clock.now, applied_index() + 1
    consistent_reads._sync_point_by_path[str(connection.settings_dict["NAME"])] = proven
    connection.close()
    return node


@committed
def test_bounded_read_asks_again_after_the_file_was_lost(rebuilt: Node) -> None:
    with bounded(30):
        assert balance() == 7
    assert len(rebuilt.asked) == 1


@committed
def test_a_bounded_block_asks_again_after_the_file_was_lost(rebuilt: Node) -> None:
    with bounded(30), transaction.atomic():
        assert balance() == 7
    assert len(rebuilt.asked) == 1


@committed
def test_a_bound_inside_an_open_block_asks_again_after_the_file_was_lost(rebuilt: Node) -> None:
    with transaction_mode("DEFERRED"), transaction.atomic():
        Account.objects.exists()
        with bounded(30):
            assert balance() == 7
    assert len(rebuilt.asked) == 1


@committed
def test_sync_point_is_valid_once_the_new_file_has_caught_up(node: Node, clock: Clock) -> None:
    proven = clock.now, applied_index()
    consistent_reads._sync_point_by_path[str(connection.settings_dict["NAME"])] = proven
    connection.close()
    with bounded(30):
        assert balance() == 0
        with transaction_mode("DEFERRED"), transaction.atomic():
            assert balance() == 0
    assert node.asked == []


@committed
def test_consistent_read_on_a_removed_file_raises_cluster_unavailable(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert balance() == 0
    with monkeypatch.context() as patch:
        patch.setattr(DatabaseFile, "_identity_on_disk", lambda file: (0, 0))
        patch.setattr(database_file, "local_state", lambda path: None)
        with linearizable(), pytest.raises(ClusterUnavailable, match="removed or replaced"):
            balance()
    connection.close_if_unusable_or_obsolete()
    assert connection.connection is None
    with linearizable():
        assert balance() == 7


@committed
def test_a_transaction_is_not_committed_after_its_file_was_replaced(monkeypatch) -> None:
    """If the cluster was rolled back, the snapshot's log index refers to a different entry."""
    with pytest.raises(ClusterUnavailable, match="removed or replaced"), transaction.atomic():
        Account.objects.create(name="ada")
        Account.objects.count()
        monkeypatch.setattr(DatabaseFile, "is_superseded", lambda file: True)
    monkeypatch.undo()
    assert not Account.objects.exists()


@committed
def test_a_lasting_connection_to_a_replaced_file_is_closed_between_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(database_file, "FILE_CHECK_INTERVAL_S", 0)
    connection.close()
    connection.ensure_connection()
    connection.close_at = None
    connection.close_if_unusable_or_obsolete()
    assert connection.connection is not None
    with monkeypatch.context() as patch:
        patch.setattr(DatabaseFile, "_identity_on_disk", lambda file: (0, 0))
        connection.close_if_unusable_or_obsolete()
    assert connection.connection is None


@pytest.mark.parametrize("is_deleted", [True, False], ids=["all files", "only the wal"])
def test_file_lost_while_connecting_raises_cluster_unavailable(
    tmp_path, settings, monkeypatch, is_deleted
) -> None:
    settings.RAFTDJANGO = {**getattr(settings, "RAFTDJANGO", {}), "DATA_DIR": tmp_path}
    path = tmp_path / "db.sqlite3"
    (tmp_path / "default").mkdir()
    record_database(tmp_path / "default", path)
    with closing(sqlite3.connect(path)) as without_its_wal:
        without_its_wal.execute("PRAGMA journal_mode = WAL")

    def find_the_data_and_then_lose_it(*_) -> bool:
        if is_deleted:
            path.unlink()
        return False

    with monkeypatch.context() as patch:
        patch.setattr(database_file, "has_lost_data", find_the_data_and_then_lose_it)
        file = DatabaseFile(str(path))
    with (
        closing(sqlite3.connect(path)) as new,
        pytest.raises(ClusterUnavailable, match="is missing or corrupt"),
    ):
        file.pin(new)


@pytest.mark.django_db
def test_a_test_case_waits_for_nothing(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "sleep", lambda seconds: pytest.fail("waited"))
    with (
        at_least(10**9, "default"),
        pytest.raises(ClusterUnavailable, match="no other process writes"),
    ):
        balance()
    with transaction.atomic(), at_least(10**9, "default"), pytest.raises(ClusterUnavailable):
        balance()
