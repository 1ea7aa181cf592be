"""Commands reject archived entries that the raftnode attributes to another history."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.archive.writing import write_segment
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.timelines import local_cluster


@pytest.fixture
def node(shop, monkeypatch):
    """The shop's raftnode, which has not seen the three entries that a cloned disk archived."""
    shop.flush()
    last = shop.last
    added = [replace(last, index=last.index + n, cluster_ms=last.cluster_ms + n) for n in (1, 2, 3)]
    write_segment(shop.timeline, added, after_ms=last.cluster_ms, machine="n1")
    shop.timeline.refresh()
    node = SimpleNamespace(
        archive={"timeline": shop.timeline.name, "index": last.index, "error": ""},
        refresh=lambda timeout_s: shop.last.index,
        check=lambda index: local_cluster.check_entries_are_own("default", shop.timeline, index),
    )
    monkeypatch.setattr(
        local_cluster, "database_path", lambda alias: shop.directory.with_name("source")
    )
    monkeypatch.setattr(local_cluster, "_raftnode_is_listening", lambda alias: True)
    monkeypatch.setattr(local_cluster, "node_client", lambda alias: node)
    monkeypatch.setattr(local_cluster, "get_status", lambda alias, timeout_s: vars(node))
    monkeypatch.setattr(local_cluster, "polling", lambda seconds: range(3))
    return node


@pytest.mark.parametrize("writes", [0, 2, 5])
def test_foreign_entry_is_rejected_at_any_local_index(shop, node, writes):
    node.check(shared := shop.last.index)
    for _ in range(writes):
        shop.order()
    if writes > 3:
        node.check(shared)
        node.archive["timeline"] = "a new one"
    with pytest.raises(
        OperationAborted, match=f"do not belong to this cluster.*--timeline {shop.timeline.name}"
    ):
        node.check(shared + 1)


def test_foreign_entry_is_detected_after_catching_up(shop, node):
    node.refresh = lambda timeout_s: shop.order()
    with pytest.raises(OperationAborted):
        node.check(shop.last.index + 1)


def test_a_machine_without_a_majority_may_be_behind_the_archive(shop, node):
    def refresh(timeout_s):
        raise ClusterUnavailable("no majority")

    node.refresh = refresh
    node.check(shop.last.index + 3)


@pytest.mark.parametrize(
    ("status", "proposals"),
    [({"deferred_entries": 3}, 2), ({"deferred_entries": 0}, 0)],
)
def test_waiting_for_a_site_commits_one_barrier_if_entries_are_deferred(
    shop, node, monkeypatch, status, proposals
):
    replication = mock.Mock()
    replication.proposer.propose.side_effect = [ClusterUnavailable("no leader"), None]
    monkeypatch.setattr(local_cluster, "replication_of", lambda connection: replication)
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: status)
    monkeypatch.setattr(local_cluster, "polling", lambda seconds, interval_s: range(4))
    for _ in range(5):
        shop.order()
    assert not local_cluster.wait_for_all_archives({"default": shop.archive}, "default")
    assert replication.proposer.propose.call_count == proposals
