"""The heartbeats of real Celery processes wait, and commands that read the archive flush them."""

from __future__ import annotations

import json

import pytest

from tests.support.harness import applied_index
from tests.support.waiting import wait_until
from tests.system.archive.progress import archived
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_heartbeats_wait_until_a_command_needs_them(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    options = {"size": 2, "ARCHIVE": str(directory), "COMMIT_TIMEOUT_S": 30}
    with Machines(tmp_path, Itself(), **options) as cluster:

        def await_deferred(count):
            """Wait until this many consecutive entries are deferred, and return the last index."""
            wait_until(
                lambda: cluster.await_status("n2")["archive"]["deferred_entries"] >= count,
                "deferred entries",
            )
            return applied_index(cluster.database("n2"))

        cluster.start_and_migrate()
        archived(cluster, "n2", directory)
        cluster.run("beat", "n1")
        cluster.run("worker", "n1", options=("--task-events", "--pool=threads"))
        # A worker renews its lease only while it holds a task.
        cluster.call("n1", "send_slow", "long", 600)
        wait_until(lambda: cluster.call("n1", "queued") == [["running", ""]], "the task to start")
        cluster.raftctl("n2", "backup", str(tmp_path / "backup"), f"--as-of={await_deferred(7)}")
        cluster.raftctl("n2", "history", f"--until={await_deferred(1)}")
        index = await_deferred(1)
        rehearsal = cluster.raftctl("n2", "autobackup", "--rehearse", "--json")
        assert json.loads(rehearsal)["rehearsed"]["default"] >= index
        cluster.assert_quiet_logs()
