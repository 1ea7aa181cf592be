"""Celery's beat and worker run only on replicas, and the members run nothing but raftnodes."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_schedulers_and_the_outbox_work_on_replicas(tmp_path):
    with Machines(tmp_path, Itself(), COMMIT_TIMEOUT_S=30) as machines:
        machines.start_and_migrate()
        machines.add_three_replicas()
        machines.run("beat", "r1", "r3")
        machines.run("worker", "r2")
        task_id = machines.call("r2", "send_in_block", "kept")
        machines.call("r2", "send_in_block", "undone", True)
        machines.call("r2", "every", 1, "often")
        first = machines.active()
        wait_until(lambda: machines.runs("often") and machines.runs("kept"), "both tasks")
        assert [run["id"] for run in machines.runs("kept")] == [task_id]
        assert machines.call(first, "on_the_leader") is None

        machines.kill_process("beat", first)
        machines.kill(first)
        assert machines.active() != first
        wait_until(lambda: len({run["token"] for run in machines.runs("often")}) > 1, "a successor")
        runs = machines.runs("often")
        assert len({run["due"] for run in runs}) == len({run["id"] for run in runs})
        assert not machines.runs("undone")
        machines.assert_quiet_logs()
