"""A task waits for its sender's writes, but not for an index of another cluster's log."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import patch

import pytest
from django.db import connections

from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
from raftdjango.celery.wait_for_sender import CLUSTERS_HEADER, HEADER, wait_for_applied_indexes
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.transaction.waiting import applied_index

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def start_task(*, ahead_by: int) -> None:
    seen = {alias: applied_index(connections[alias]) + ahead_by for alias in ("default", "other")}
    wait_for_applied_indexes(
        SimpleNamespace(name="t", request=SimpleNamespace(headers={HEADER: seen}))
    )


def test_an_index_that_this_cluster_has_not_committed_is_not_awaited(caplog) -> None:
    start_task(ahead_by=1_000_000)
    assert not caplog.messages


def test_a_machine_that_is_up_to_date_does_not_ask_the_leader() -> None:
    with patch.object(ConsistencyTracker, "refresh") as refresh:
        start_task(ahead_by=0)
    refresh.assert_not_called()


def test_an_index_of_another_cluster_needs_no_leader(caplog) -> None:
    headers = {HEADER: {"default": 1_000_000}, CLUSTERS_HEADER: {"default": "another"}}
    with (
        patch("raftdjango.transaction.positions._SELECT_APPLIED", "SELECT 'this cluster', 1"),
        patch.object(ConsistencyTracker, "refresh") as refresh,
    ):
        wait_for_applied_indexes(SimpleNamespace(request=SimpleNamespace(headers=headers)))
    assert (refresh.call_count, caplog.messages) == (0, [])


def test_the_wait_outlasts_an_election(caplog) -> None:
    answers = [ClusterUnavailable("There is no leader."), 1, 1]
    with patch.object(ConsistencyTracker, "refresh", side_effect=answers) as refresh:
        start_task(ahead_by=1)
    assert (refresh.call_count, caplog.messages) == (3, [])


def test_without_a_leader_the_task_runs_with_a_warning(caplog) -> None:
    with (
        patch("raftdjango.celery.wait_for_sender.get_settings") as get_settings,
        patch.object(
            ConsistencyTracker, "refresh", side_effect=ClusterUnavailable("There is no leader.")
        ),
    ):
        get_settings().commit_timeout_s = 0.05
        start_task(ahead_by=1)
    assert ["may read stale data" in message for message in caplog.messages] == [True, True]
