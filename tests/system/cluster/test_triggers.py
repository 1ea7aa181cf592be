"""Full-text search works across nodes, and triggers record each change once."""

from __future__ import annotations

from tests.support.harness import Cluster


def test_triggers_maintain_search_index_and_history_on_all_nodes(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    cluster.django_settings = "tests.system.cluster.searching.settings"
    cluster.start_and_migrate()
    workers = {name: cluster.worker(name) for name in cluster.names}
    for name, worker in workers.items():
        worker.begin("write", name, 20)
    for worker in workers.values():
        worker.result()
    cluster.assert_equal()
    for worker in workers.values():
        assert worker.call("search", "draft") == []
        assert sorted(worker.call("search", "n2 final")) == sorted(
            f"n2 final {n}" for n in range(1, 20)
        )
        assert worker.call("search", "n3 7") == ["n3 final 7"]
        assert worker.call("edits") == sorted(
            f"{name} final {n}" for name in cluster.names for n in range(20)
        )
        assert worker.call("never_edited") == 0

    away = cluster.followers()[0]
    here = next(name for name in cluster.names if name != away)
    cluster.kill(away)
    workers[here].call("write", "later", 5)
    cluster.start(away)
    cluster.assert_equal()
    assert len(cluster.worker(away).call("search", "later")) == 4
    cluster.worker(away).call("check_index")
    cluster.assert_equal()
    cluster.assert_quiet_logs()
