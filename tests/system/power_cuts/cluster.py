"""A cluster whose machines can lose power."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from tests.support.harness import Cluster, Process, Worker
from tests.support.waiting import wait_until
from tests.system.power_cuts.boot import Boot, enter
from tests.system.power_cuts.disk import Disk


class PowerCluster(Cluster):
    """A `Cluster` in which the directory of each machine is a `Disk`.

    The output of the processes goes to the directory `logs`, where it survives power cuts. Closing
    the cluster discards the disks.
    """

    def __init__(self, directory: Path, size: int = 3, **options: Any) -> None:
        self.disks: dict[str, Disk] = {}
        self.boots: dict[str, Boot] = {}
        self._started: dict[str, list[Process]] = {}
        (directory / "logs").mkdir(parents=True)
        super().__init__(directory, size, **options)

    def close(self) -> None:
        super().close()
        for boot in self.boots.values():
            boot.close()
        for disk in self.disks.values():
            disk.close()

    def cut(self, *names: str, writeback: Random | None = None) -> None:
        """Cut the power of these machines, or of all members and replicas, at the same moment.

        When this returns, the machines have booted again, but no process runs on them. The test
        must not have any file open on their disks. With `writeback`, a random part of the unsynced
        data survives.
        """
        machines = names or self.machines
        for name in machines:
            self.boots[name].freeze()
        for name in machines:
            if writeback:
                self.disks[name].write_back_some(writeback)
            self.disks[name].shut_down()
        for name in machines:
            self._kill_processes(name)
        for name in machines:
            self.boots[name].close()
            self.disks[name].remount()
            self.boots[name] = Boot()

    def kill_all_processes(self, *names: str) -> None:
        """Kill every process of these machines, or of all members and replicas, at the same moment.

        The machines keep their unsynced data and their boot ids. SQLite must still recover each
        write-ahead log, which it skips if any process, including the test, has the database open.
        """
        machines = names or self.machines
        for name in machines:
            self.boots[name].freeze()
        for name in machines:
            self._kill_processes(name)

    def replace_machine(self, name: str) -> None:
        """Destroy a machine, and boot a new machine with an empty disk at the same address."""
        self._kill_processes(name)
        self.boots[name].close()
        self.disks[name].close()
        self._create_machine(name)

    def log_path(self, name: str, log: str) -> Path:
        return self.directory / "logs" / f"{name}-{log}"

    def worker(self, name: str, **variables: str) -> Worker:
        worker = super().worker(name, **variables)
        self._started[name].append(worker.process)
        return worker

    def _create_machine(self, name: str) -> None:
        self.disks[name] = Disk(self.directory / name)
        self.boots[name] = Boot()
        self._started[name] = []

    def _process_setup(self, name: str) -> Callable[[], object]:
        return partial(enter, self.boots[name].init_pid)

    def _run(self, name: str, command: Sequence[str], **options: Any) -> Process:
        process = super()._run(name, command, **options)
        self._started[name].append(process)
        # A power cut would miss a process that has not entered the machine's namespace yet.
        wait_until(
            lambda: self.boots[name].contains(process.pid) or process.poll() is not None,
            f"a process to start on {name}",
        )
        return process

    def _kill_processes(self, name: str) -> None:
        self.boots[name].kill()
        processes = self._started[name]
        for process in processes:
            process.wait()
        if workers := [worker for worker in self.workers if worker.process in processes]:
            self.dismiss_workers(*workers)
        processes.clear()
