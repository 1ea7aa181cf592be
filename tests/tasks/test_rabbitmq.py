"""No task is lost when RabbitMQ and a worker are killed while tasks are queued and running."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.tasks.brokers import RabbitMQ
from tests.tasks.machines import Machines
from tests.waiting import wait_until


@pytest.mark.cluster
def test_no_task_is_lost_with_rabbitmq(tmp_path: Path) -> None:
    with (
        closing(RabbitMQ(tmp_path / "rabbitmq")) as broker,
        Machines(tmp_path, broker, size=1) as machine,
    ):
        broker.launch()
        machine.start_and_migrate()
        worker = machine.worker("n1")
        broker.wait()
        machine.run("worker")
        machine.run("beat")
        worker.call("send_slow", "interrupted", 2)
        wait_until(lambda: machine.notes("begin"), "a task that runs")
        machine.kill_process("worker", "n1")
        broker.kill()
        worker.call("send_in_block", "meanwhile")
        broker.start()
        machine.run("worker")
        wait_until(lambda: machine.runs("meanwhile"), "the task from the outbox")
        wait_until(lambda: machine.notes("end"), "the interrupted task")
