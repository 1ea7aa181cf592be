"""A large import that is rejected at its last row does not endanger the writes that follow it.

SQLite before 3.50.2 writes invalid frames to its write-ahead log if it commits after rolling back a
savepoint that has outgrown the page cache. Recovery then discards all later commits. This test uses
production's cache size and compaction limit. `power_cuts/test_heavy_work.py` has more cases.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, WorkerError, applied_index
from tests.support.harness.cluster import REPORT_POLL_S
from tests.support.harness.databases import recovered
from tests.support.waiting import wait_until

DJANGO_SETTINGS = "tests.system.power_cuts.heavy.production_settings"
IMPORTED_ROWS = 45_000
SALES = [f"sale {number:02}" for number in range(20)]


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_writes_after_a_rejected_import_survive_a_kill(tmp_path: Path, size: int) -> None:
    with Cluster(
        tmp_path, size, django_settings=DJANGO_SETTINGS, COMMIT_TIMEOUT_S=120, **STEADY
    ) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        worker.call("populate", "default", 1)
        with pytest.raises(WorkerError, match="FOREIGN KEY constraint failed"):
            worker.call("import_with_bad_last_row", "default", IMPORTED_ROWS)
        import_index = applied_index(cluster.database("n1"))
        for sale in SALES:
            worker.call("create_item", sale)
        cluster.settle()
        wait_until(
            lambda: all(
                cluster.await_status(name)["log_first_index"] >= import_index
                for name in cluster.names
            ),
            "the compaction that the import causes",
            pause_s_min=REPORT_POLL_S,
        )

        # SQLite recovers its log only if no process has the database open.
        cluster.dismiss_workers()
        cluster.kill()

        for name in cluster.names:
            with recovered(cluster.database(name)) as database:
                sales = database.execute("SELECT name FROM project_item ORDER BY name").fetchall()
                assert [sale for (sale,) in sales] == SALES
                assert database.execute("SELECT count(*) FROM heavy_product").fetchall() == [(1,)]
        cluster.start()
        for name in cluster.names:
            cluster.await_ready(name)
        cluster.worker("n1").call("create_item", "after the restart")
        cluster.assert_equal()
        cluster.assert_quiet_logs()
