"""Tests that tasks and watchers are notified of exactly the changed rows, despite faults."""

from __future__ import annotations

import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.node.limits import LOG_COMPACT_BYTES
from tests.support.harness import applied_index
from tests.support.waiting import wait_until
from tests.system.celery.brokers import Broker, RabbitMQ, Redis
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster

Fault = Callable[[Machines], None]


def await_writes(machines: Machines, *names: str) -> None:
    """Wait until the clients have made more writes on one of these nodes."""

    def index() -> int:
        return max(applied_index(machines.database(name)) for name in names or machines.names)

    before = index()
    wait_until(lambda: index() > before + 20, "more writes")


def others(machines: Machines, name: str) -> list[str]:
    return [other for other in machines.names if other != name]


def kill_leader(machines: Machines) -> None:
    machines.kill(leader := machines.leader())
    await_writes(machines, *others(machines, leader))
    machines.start(leader)


def stall_leader(machines: Machines) -> None:
    machines.signal(signal.SIGSTOP, leader := machines.leader())
    await_writes(machines, *others(machines, leader))
    machines.signal(signal.SIGCONT, leader)


def kill_all_nodes(machines: Machines) -> None:
    machines.kill()
    machines.start()


def kill_scheduler(machines: Machines) -> None:
    machines.kill_process("beat", active := machines.active())
    machines.run("beat", active)


def send_snapshot_while_the_broker_is_down(machines: Machines) -> None:
    """Compact unsent changes out of the log, so that n3 receives them in a snapshot."""
    machines.broker.kill()
    await_writes(machines)
    machines.call("n1", "ballast", LOG_COMPACT_BYTES * 5 // 4)
    # If the log were not compacted, n3 would not need a snapshot.
    wait_until(
        lambda: all(machines.await_status(name)["log_first_index"] > 1 for name in machines.names),
        "all nodes to compact their logs",
    )
    downloads = machines.log_of("n3").count("Downloaded a snapshot")
    machines.kill("n3")
    machines.lose_database("n3")
    machines.start("n3")
    wait_until(
        lambda: machines.log_of("n3").count("Downloaded a snapshot") > downloads,
        "n3 to download a snapshot",
    )
    machines.broker.start()


def count_changes(directory: Path, broker: Broker, faults: Iterable[Fault]) -> None:
    stop = directory / "stop"
    last = directory / "last"
    with closing(broker), Machines(directory, broker, COMMIT_TIMEOUT_S=30) as machines:
        broker.start()
        machines.start_and_migrate()
        machines.run("beat")
        start = machines.call("n1", "begin_watching")
        watcher = machines.worker("n2").begin("watch_until", str(last), start)
        clients = [machines.worker(n).begin("change_until", str(stop), n) for n in ("n1", "n2")]
        for fault in faults:
            await_writes(machines)
            fault(machines)
            for name in machines.names:
                machines.await_ready(name)
        stop.touch()
        changed = Counter(tuple(change) for client in clients for change in client.result())
        # Redis may lose a task if it is killed while delivering it, so the workers start only now.
        machines.run("worker", "n3")
        wait_until(
            lambda: len({note["id"] for note in machines.notes("change")}) >= changed.total(),
            "a task for each change",
            timeout_s=180 + changed.total() / 2,
        )
        tasks = {note["id"]: note for note in machines.notes("change")}.values()
        assert Counter((task["model"], task["action"], task["pk"]) for task in tasks) == changed
        sent = machines.notes("change sent")
        indexes = list({task["id"]: task["index"] for task in sent}.values())
        assert indexes == sorted(indexes)

        last.write_text(str(indexes[-1]))
        of_notes = [task for task in tasks if task["model"].endswith("Note")]
        expected = sorted(
            ([task["action"], task["pk"], task["index"]] for task in of_notes),
            key=lambda change: (change[2], change[1]),
        )
        assert watcher.result() == expected
        assert machines.call("n3", "watch_until", str(last), start) == expected
        for name in machines.names:
            machines.kill_process("beat", name)
        machines.assert_equal()
        machines.assert_quiet_logs()
        print(f"{changed.total()} changes, {len(sent) - len(indexes)} sent again")  # noqa: T201


def test_no_change_is_lost(tmp_path: Path) -> None:
    faults = [kill_leader, send_snapshot_while_the_broker_is_down]
    count_changes(tmp_path, Redis(tmp_path / "broker"), faults)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("broker", [Redis, RabbitMQ])
def test_no_change_is_lost_in_many_faults(tmp_path: Path, broker: Callable[[Path], Broker]) -> None:
    faults = [send_snapshot_while_the_broker_is_down]
    faults += [kill_leader, stall_leader, kill_all_nodes, kill_scheduler] * 3
    random.Random(broker.__name__).shuffle(faults)
    count_changes(tmp_path, broker(tmp_path / "broker"), faults)
