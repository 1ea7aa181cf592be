"""Other programs that run beside a cluster: proxies, brokers and web servers."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from tests.support.harness.measuring import save_coverage
from tests.support.harness.ports import free_ports
from tests.support.needs import find
from tests.support.waiting import wait_until


class Server:
    """A program that listens on a loopback port, and can be killed and restarted."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        port: int,
        log: Path,
        environment: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> None:
        self.port = port
        self.log = log
        self._command = command
        self._environment = environment
        self._cwd = cwd
        self._process: subprocess.Popen[bytes] | None = None

    def launch(self) -> None:
        """Start the program without waiting for it."""
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                cwd=self._cwd,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def wait(self) -> None:
        """Wait until the program responds, and fail immediately if it has exited."""

        def is_up() -> bool:
            assert self._process
            assert self._process.poll() is None, self.log.read_text()[-3000:]
            return self.answers()

        wait_until(is_up, f"{self._command[0]} to answer on port {self.port}")

    def start(self) -> None:
        """Start the program, and wait until it answers."""
        self.launch()
        self.wait()

    def answers(self) -> bool:
        """Return whether the port accepts a connection."""
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self) -> None:
        """Send SIGKILL to the program and to the processes that it has started."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None

    def close(self) -> None:
        save_coverage(self._process)
        self.kill()


@contextmanager
def running_redis(directory: Path) -> Iterator[str]:
    """Run an empty Redis server, and yield its URL."""
    (port,) = free_ports(1)
    command = [find("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    with closing(Server(command, port=port, log=directory / "redis.log", cwd=directory)) as server:
        server.start()
        yield f"redis://127.0.0.1:{port}"
