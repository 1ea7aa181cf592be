"""Stop and start all services of a running container, which itself stays up.

A command asks `raftdjango run` to stop through the files of one directory. The supervisor stops as
it does for a signal, and then replaces its process, because its own threads use the databases too.
The new process waits until the request has ended, and then starts as a new container would. It
therefore decides afresh whether the volume may serve.

The kernel releases the locks of a killed process, so a failed repair never leaves the site stopped.
By contrast, a stop that lasts until `raftdjango start` is also recorded on the volume, because a
platform may restart or replace the container at any time.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.on_demand_files import FileLock, is_locked
from raftdjango.hosting.container import maintenance, wakeups
from raftdjango.hosting.container.inquiry import MARKER_OPTION, RUN, STOPPED_OPTION
from raftdjango.hosting.container.process_one import STOP_SIGNALS
from raftdjango.hosting.container.supervisor import Service, Supervisor, log
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.container import Phase, State, run_directory
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    import socket
    from collections.abc import Iterator

IDLE_VARIABLE = "RAFTDJANGO_IDLE"
POLL_INTERVAL_S = 0.1
LOCK_TIMEOUT_S = 2.0
START_TIMEOUT_S = 180.0
REFUSAL_TIMEOUT_S = 15.0
"""A node that is joining its cluster refuses to serve for a few seconds."""
EXITED = "The container is shutting down. Run the command again once it has been restarted."
BUSY = (
    "Nothing was changed, because another command is keeping this container's services stopped. "
    "Run this command again when that command has finished."
)


def is_idle() -> bool:
    """Return whether the container was told to begin with its services stopped."""
    return os.environ.get(IDLE_VARIABLE, "") not in {"", "0"}


class Stop(NamedTuple):
    """What the supervisor needs while its services are stopped, and the project is not loaded."""

    cluster: str
    """The cluster whose marker is refreshed, so that nobody takes the site for lost, or ""."""
    port: int
    """The port for the maintenance page, or 0 if other nodes might serve."""
    data_dir: str


class _StoppedServices:
    def __init__(self, stop: Stop) -> None:
        self._stop = stop
        self._listener: socket.socket | None = None

    def wanted(self) -> dict[str, Service]:
        stop = self._stop
        services = {}
        if stop.cluster:
            marker = Service([*RUN, MARKER_OPTION, stop.cluster], stop_timeout_s=5)
            services["the bucket's marker"] = marker
        if stop.port and not is_locked(Path(stop.data_dir, layout.CONTAINER_LOCK)):
            with suppress(OSError):  # The error is reported when the services start.
                self._listener = self._listener or maintenance.listen(stop.port)
                services[maintenance.SERVICE] = maintenance.service(self._listener)
        else:
            self.close()
        return services

    def close(self) -> None:
        if self._listener:
            self._listener.close()
            self._listener = None


class Control:
    """The files through which the commands and the supervisor of one container communicate."""

    def __init__(self, directory: Path | None = None) -> None:
        # The supervisor empties the run directory whenever it starts the services.
        self._directory = directory or Path(f"{run_directory()}.control")
        self._supervisor = self._directory / "supervisor"
        """Locked for as long as `raftdjango run` is running."""
        self._stop = self._directory / "stop"
        """Exists from `raftdjango stop` until `raftdjango start`."""
        self._hold = self._directory / "hold"
        """Locked by a command that needs the services to be stopped until it has finished."""
        self._stopped = self._directory / "stopped"
        """Locked by the supervisor while no service is running."""
        self._pipe = self._directory / "wakeups"

    @property
    def is_stop_requested(self) -> bool:
        return self.is_stopped_by_operator or is_locked(self._hold)

    def wake(self) -> None:
        """Make the supervisor's main thread look for changes now."""
        wakeups.wake(self._pipe)

    # -- The commands' side ------------------------------------------------------------------------

    @property
    def has_supervisor(self) -> bool:
        return is_locked(self._supervisor)

    @property
    def is_stopped_by_operator(self) -> bool:
        return self._stop.exists()

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Enter the block once all services have stopped, and keep them stopped during it."""
        lock = _acquire(self._hold)
        try:
            self.wake()
            while not is_locked(self._stopped):
                self._sleep()
            yield
        finally:
            lock.release()

    def keep_stopped(self) -> None:
        """Keep the services stopped after the `holding()` block, until `start()`."""
        durable.write_atomically(_stop_record(), "")
        unsynced.touch(self._stop)

    def start(self) -> str | None:
        """Return once the container serves visitors, or return the reason why it does not."""
        if is_locked(self._hold):  # Taking this lock, however briefly, would request a stop.
            raise OperationAborted(BUSY)
        self.withdraw_stop()
        return self.wait_until_serving()

    def withdraw_stop(self) -> None:
        durable.remove(_stop_record())
        unsynced.remove(self._stop)

    def wait_until_serving(self) -> str | None:
        """Return None once the container serves visitors, or the reason why it does not."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while (state := State.read()) is None or state.phase is not Phase.SERVING:
            if state and state.phase is Phase.REFUSED:
                deadline = min(deadline, time.monotonic() + REFUSAL_TIMEOUT_S)
            if time.monotonic() >= deadline:
                return (state and state.reason) or "The container's log shows what it is doing."
            self._sleep()
        return None

    def _sleep(self) -> None:
        if not self.has_supervisor:
            raise OperationAborted(EXITED)
        time.sleep(POLL_INTERVAL_S)

    # -- The supervisor's side ---------------------------------------------------------------------

    def open(self) -> None:
        """Accept requests. Of those to an earlier container, only the operator's stop remains."""
        unsynced.make_empty_directory(self._directory)
        unsynced.touch(self._hold)  # If root created this file, the supervisor could not read it.
        if is_idle() or _stop_record().exists():
            unsynced.touch(self._stop)
        os.set_inheritable(_acquire(self._supervisor).descriptor, True)  # noqa: FBT003

    def listen(self) -> wakeups.Wakeups:
        """Begin to receive wake-ups. Look for a stop request afterward."""
        return wakeups.Wakeups(self._pipe)

    def replace_process(self, stop: Stop, *, is_exiting: bool) -> NoReturn:
        """Continue with `wait()` in a new process. All services must have exited."""
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        if is_exiting:
            signal.raise_signal(signal.SIGTERM)  # A blocked signal waits for the new process.
        sys.stdout.flush()
        arguments = json.dumps({"directory": str(self._directory), "stop": stop})
        os.execv(RUN[0], [*RUN, STOPPED_OPTION, arguments])  # noqa: S606

    def wait(self, stop: Stop) -> bool:
        """Return True when the services should start, or False when the container should exit."""
        signals: list[int] = []
        for number in STOP_SIGNALS:
            signal.signal(number, lambda received, _: signals.append(received))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)

        def must_wait() -> bool:
            if signals:  # A repair may finish first, as a task may.
                return len(signals) == 1 and is_locked(self._hold)
            return self.is_stop_requested

        supervisor = Supervisor()
        services = _StoppedServices(stop)
        # A command locks `hold` before it tests `stopped`, and this loop releases `stopped` before
        # its last test of `hold`. At least one of the two therefore notices the other.
        while must_wait():
            lock = _acquire(self._stopped)
            while must_wait():
                supervisor.update(services.wanted())
                time.sleep(POLL_INTERVAL_S)
            lock.release()
        services.close()
        while supervisor.processes:
            supervisor.update({})
            time.sleep(POLL_INTERVAL_S)
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        log("Stopped." if signals else "Starting the services.")
        return not signals


def _stop_record() -> Path:
    return get_settings().data_dir / layout.STOPPED


def _acquire(path: Path) -> FileLock:
    for _ in polling(LOCK_TIMEOUT_S):  # A process that tests the lock holds it for a moment.
        if lock := FileLock.try_acquire(path):
            return lock
    raise OperationAborted(BUSY)
