"""A test cluster with links that can be cut and a client process on each node."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.harness import ROOT, Cluster, Worker, free_ports
from tests.support.waiting import wait_while
from tests.system.workloads.history import UNEXPECTED, Operation, read
from tests.system.workloads.links import Links

COMMIT_TIMEOUT_S = 5
"""A commit timeout that is short enough to leave some outcomes unknown.

It is longer than the restart of a killed node, so the node's clients resend proposals that may
already be in its log.
"""
FINAL_OPERATIONS = 2
"""The number of operations that every client must finish at the end, while all others continue."""


class WorkloadCluster(Cluster):
    """Three nodes, and clients that run workloads until `finish()` is called."""

    def __init__(
        self, directory: Path, *, with_replicas: bool = False, keep_lock: Sequence[str] = ()
    ) -> None:
        super().__init__(
            directory,
            django_settings="tests.system.workloads.settings",
            COMMIT_TIMEOUT_S=COMMIT_TIMEOUT_S,
        )
        self.links = Links()
        for name in self.names:
            self.links.listen(name, *self.move_behind_proxy(name))
        self.processes: dict[str, Worker] = {}
        self._with_replicas = with_replicas
        self._sites: dict[str, int] = {}
        self._histories: list[Path] = []
        self._stop = directory / "stop"
        self._calm = directory / "calm"
        self._keep_lock = keep_lock
        self._client_names: dict[str, list[str]] = {}
        self._generation = 0
        self._order: dict[str, Any] = {}
        self._workloads: Sequence[str] = ()

    def begin(self, workloads: Sequence[str], clients: int, seed: int, seconds: float) -> None:
        """Start the cluster, create the tables and rows, and start the clients."""
        self.start_and_migrate()
        if self._with_replicas:
            self.add_three_replicas()
        self._sites = dict(zip(self.machines, free_ports(len(self.machines)), strict=True))
        for name in self.machines:
            self.processes[name] = self._process(name)
        self.processes[self.names[0]].call("prepare", workloads, seconds)
        self.assert_equal(*self.machines)
        self._workloads = workloads
        self._order = {"clients": clients * len(self.machines), "seed": seed, "sites": self._sites}
        self._order["started"] = time.monotonic()
        for name in self.machines:
            self._run_clients(name)

    def close(self) -> None:
        super().close()
        self.links.close()

    def replace_clients(self, name: str) -> None:
        """Kill a node's clients, and start new ones."""
        self.dismiss_workers(self.processes[name])
        self._generation += 1
        self.processes[name] = self._process(name)
        self._run_clients(name)

    def replace_machine(self, name: str) -> None:
        """Destroy a machine with its disk and clients, and add a new machine with its name."""
        self.kill(name)
        self.processes[name].kill()
        self.lose_disk(name)
        self.start(name, options=["--join"])
        self.await_ready(name)
        self.replace_clients(name)

    def kill_clients(self) -> None:
        """Kill the clients of all nodes. `replace_clients` starts new ones."""
        for client in self.processes.values():
            client.process.kill()
        for client in self.processes.values():
            client.process.wait()

    def restore(self, name: str, killed: str, after_s: float) -> int:
        """Restore a backup and kill a node meanwhile. Return how often the command had to run.

        A restore undoes the writes since the backup, so the clients are killed before the backup,
        and new ones start after the restore.
        """
        self.kill_clients()
        self.assert_equal(*self.machines)
        backup = str(self.directory / "backup.sqlite3")
        self.raftctl(name, "backup", backup)
        tries = 0
        with ThreadPoolExecutor() as pool:
            restored = None
            while restored is None or restored.result().returncode:
                tries += 1
                assert tries < 4, restored and restored.result().stderr
                command = ["raftctl", "restore", backup, "--yes", "--run-tasks"]
                restored = pool.submit(self.manage, name, *command)
                if tries == 1:
                    time.sleep(after_s)
                    self.kill(killed)
                    self.start(killed)
        for machine in self.machines:
            self.replace_clients(machine)
        return tries

    def recover(self) -> str:
        """Kill all machines, and recover from the machine with the newest log. Return its name."""
        self.kill()
        self.kill_clients()

        def last(name: str) -> tuple[int, int]:
            """Return the term and index of a node's last entry, as `raftctl recover` shows them."""
            said = self.manage(name, "raftctl", "recover").stdout
            found = re.search(r"last entry is ([\d,]+) in term ([\d,]+)", said)
            assert found, said
            index, term = (int(text.replace(",", "")) for text in found.groups())
            return term, index

        left = max(self.names, key=last)
        gone = [name for name in self.names if name != left]
        for name in gone:
            self.lose_disk(name)
        self.raftctl(left, "recover", "--yes")
        self.start(left)
        self.leader(left)
        self.start(*gone, options=["--join"])
        for name in self.machines:
            self.await_ready(name)
            self.replace_clients(name)
        return left

    def change_schema(self, name: str) -> int:
        """Change the schema from a new worker on a node, and return the number of changes."""
        process = self.worker(name)
        try:
            return int(process.call("change_schema"))
        finally:
            self.dismiss_workers(process)

    def declare_calm(self) -> None:
        """Tell the clients that no fault will excuse a deadlock or starvation from now on."""
        self._calm.touch()

    def await_every_client(self) -> None:
        """Wait until every client has made progress, or until the run is certain to fail."""
        began = time.monotonic()
        names = [name for names in self._client_names.values() for name in names]

        def stalled_clients() -> str:
            operations = self.operations()
            if any(operation.error.startswith(UNEXPECTED) for operation in operations):
                return ""
            counts = Counter(o.process for o in operations if o.called > began and o.returned)
            return ", ".join(name for name in names if counts[name] < FINAL_OPERATIONS)

        wait_while(stalled_clients, "progress of every client", pause_s_min=0.5)

    def finish(self) -> list[Operation]:
        """Let the clients finish their current operations, and return the whole history."""
        self._stop.touch()
        for process in self.processes.values():
            process.result()
        return self.operations()

    def operations(self) -> list[Operation]:
        """Return the operations of all clients so far."""
        return read(self._histories)

    def _process(self, name: str) -> Worker:
        process = self.worker(name)
        process.call("set_keep_lock", name in self._keep_lock)
        process.call("serve", self._sites[name])
        return process

    def _run_clients(self, name: str) -> None:
        history = self.directory / name / f"history-{len(self._histories)}.jsonl"
        self._histories.append(history)
        orders = self._orders(name)
        self._client_names[name] = [order["name"] for order in orders]
        self.processes[name].begin("run", orders, str(history), str(self._stop), str(self._calm))

    def _orders(self, name: str) -> list[dict[str, Any]]:
        """Return the parameters of each client of a node.

        The clients of one workload are numbered consecutively over all nodes.
        """
        size = self._order["clients"]
        of_node = self.machines.index(name)
        orders = []
        for place, workload in enumerate(self._workloads):
            first = (self._generation * len(self._workloads) + place) * size
            for n in range(of_node, size, len(self.machines)):
                number = first + n
                client = f"{name}/{workload}/{number}"
                orders.append(
                    {
                        **self._order,
                        "workload": workload,
                        "may_lag": name in self.replicas or self.roots[name] != ROOT,
                        "name": client,
                        "number": number,
                        "node": name,
                    }
                )
        return orders
