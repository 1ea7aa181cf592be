"""Run a site's processes in one container until it gets a stop signal."""

from __future__ import annotations

import math
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
import traceback
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from django.conf import settings
from django.db import Error, connections

from raftdjango.backends.node_client import kept_connections
from raftdjango.backends.sqlite3.reuse import idle_connections
from raftdjango.conf import (
    AWAIT_ALL_VARIABLE,
    CLAIM_FILE_VARIABLE,
    DRAIN_DIR_VARIABLE,
    RELEASE_VARIABLE,
    SERVING_FILE_VARIABLE,
    get_settings,
    raw_settings,
)
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.on_demand_files import FileLock
from raftdjango.hosting.container import bucket, maintenance, records
from raftdjango.hosting.container.beat import BeatDelegation
from raftdjango.hosting.container.control import IDLE_VARIABLE, Control, Stop, is_idle
from raftdjango.hosting.container.coordinator import Coordinator
from raftdjango.hosting.container.files import FileWatcher
from raftdjango.hosting.container.gate import Gate
from raftdjango.hosting.container.inquiry import CLAIM_OPTION, RUN
from raftdjango.hosting.container.jobs import Timer
from raftdjango.hosting.container.linger import Linger
from raftdjango.hosting.container.machine import Machine
from raftdjango.hosting.container.pause import Level
from raftdjango.hosting.container.process_one import STOP_SIGNALS
from raftdjango.hosting.container.supervisor import Process, Service, Supervisor, log
from raftdjango.hosting.container.variables import check_variables
from raftdjango.hosting.container.volume import ownership_file, prepare_volume
from raftdjango.ops import archive_claim
from raftdjango.ops.alerts import monitor
from raftdjango.ops.autobackup import scheduler
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.container import Phase, State, run_directory
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import CONTAINER
from raftdjango.utils.allocator import freeze_heap, use_one_arena
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

TICK_S = 0.1
IDLE_TICK_S = 5.0
"""The longest sleep of the main thread. It limits the delay of a job if the clock is changed."""
COORDINATOR_INTERVAL_S = 0.25
FILES_INTERVAL_S = 5
RIVALS_INTERVAL_S = 1
RAFTNODE_STOP_TIMEOUT_S = 30
BUCKET_CHECK = "the bucket check"
MANAGE = [sys.executable, "manage.py"]


def run(*, is_resuming: bool = False) -> None:
    """Run the container. The project has been loaded, and its directory is the current one."""
    if not deploy_settings().container or not raw_settings().get("NODES"):
        raise UsageError(
            f"The settings in {settings.SETTINGS_MODULE} are not for a container. Set "
            "DJANGO_SETTINGS_MODULE to a module that calls configure_production() with "
            "container=True. To create that module, run 'raftdjango init --container'."
        )
    prepare_volume()
    check_variables(os.environ)
    use_one_arena()
    freeze_heap()
    control = Control()
    if not is_resuming:
        control.open()
    Container(control).run(is_resuming=is_resuming)


class Container:
    """The main thread, which never waits for the cluster, the bucket or a process."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._deploy = deploy_settings()
        self._port = _read_port(self._deploy.port)
        unsynced.make_empty_directory(run_directory())
        self._drain_directory = run_directory() / "drain"
        unsynced.make_empty_directory(self._drain_directory)
        self._start_file = ownership_file()
        self._machine = Machine()
        self._serving_file = run_directory() / "serving"
        self._raftnode_variables = {
            CLAIM_FILE_VARIABLE: str(archive_claim.claim_file()),
            SERVING_FILE_VARIABLE: str(self._serving_file),
        }
        if not records.has_site():
            # A silent peer may have the data, and no operator is watching this start.
            self._raftnode_variables[AWAIT_ALL_VARIABLE] = "1"
        self._supervisor = Supervisor()
        self._beat = BeatDelegation(self._supervisor)
        self._linger = Linger()
        self._rivals = maintenance.Rivals(self._machine)
        self._is_only_node = len(get_settings().nodes) == 1
        self._is_replaced = False
        self._held_until = 0.0
        """Until this time, requests wait in the socket for the web server to return."""
        self._timers: dict[str, Timer] = {}
        self._gate = Gate(self._machine)
        self._coordinator = Coordinator(self._gate, lambda: self._running, control.wake)
        self._running = Level.NOTHING
        self._volume_lock: FileLock | None = None
        self._listener: socket.socket | None = None
        self._state: State | None = None
        self._port_error = ""
        self._backup: subprocess.Popen[bytes] | None = None
        self._signal_count = 0
        self._is_stop_requested = False
        """Whether a command has asked for the services to stop while the container stays up."""
        self._drained_at = math.inf

    def run(self, *, is_resuming: bool) -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, self._count_signal)
        self._beat.listen()
        os.environ["PYTHONUNBUFFERED"] = "1"
        cluster = ""
        self._coordinator.is_in_charge = is_resuming and self._is_only_node
        if is_idle() and not is_resuming:
            log(f"Nothing is running, because {IDLE_VARIABLE} is set. Remove it to start the site.")
            self._is_stop_requested = True
        elif self._control.is_stopped_by_operator:
            log(f"Nothing is running. {_describe_stop()}")
            self._is_stop_requested = True
            cluster = self._find_bucket_owner()
        else:
            self._serve()
            self._stop()
            cluster = self._find_bucket_owner() if self._is_stop_requested else ""
        if self._is_stop_requested:
            self._publish_state()
            port = self._port if self._is_only_node else 0
            stop = Stop(cluster, port, str(get_settings().data_dir))
            self._control.replace_process(stop, is_exiting=bool(self._signal_count))

    def _serve(self) -> None:
        if self._lock_volume():
            self._gate.prepare_volume()
        else:
            log("Another container is using this volume. Its raftnode serves both until it stops.")
        kept_connections.start_keeping()
        wakeups = self._control.listen()
        self._tick()
        self._start_threads()
        while not self._is_stopping:
            wakeups.wait(self._idle_time_s())
            self._tick()
        # The raftnode removes the write-ahead log when it exits, unless a reader is still there.
        kept_connections.stop_keeping()
        idle_connections.close()

    def _idle_time_s(self) -> float:
        """Return for how long `_tick()` has nothing to do, unless the thread is woken."""
        is_serving = self._state is not None and self._state.phase is Phase.SERVING
        is_retrying = self._volume_lock is None or self._port_error
        if not is_serving or is_retrying or not self._supervisor.is_settled:
            return TICK_S
        times_s = [timer.idle_time_s() or TICK_S for timer in self._timers.values()]
        return min([IDLE_TICK_S, *times_s])

    @property
    def _is_stopping(self) -> bool:
        return bool(self._signal_count) or self._is_stop_requested

    def _find_bucket_owner(self) -> str:
        """Return this volume's cluster if it has claimed the bucket, or ""."""
        machine = self._machine
        with suppress(sqlite3.Error):  # The repair may be for a corrupt database.
            is_claimed = machine.has_archive and machine.files.is_claimed
            # A preview gives up the claim of a copied volume only when its services start.
            if is_claimed and not bucket.is_preview_of_volume(machine):
                return machine.cluster()
        return ""

    def _count_signal(self, number: int, frame: object) -> None:
        self._signal_count += 1

    def _lock_volume(self) -> bool:
        if self._volume_lock is None:
            path = get_settings().data_dir / layout.CONTAINER_LOCK
            self._volume_lock = FileLock.try_acquire(path)
            if self._volume_lock:
                unsynced.touch(self._start_file)
        return self._volume_lock is not None

    def _start_threads(self) -> None:
        _repeat("coordinator", self._coordinator.step, COORDINATOR_INTERVAL_S)
        _repeat("files", FileWatcher.for_this_container().step, FILES_INTERVAL_S)
        if not self._is_only_node:
            _repeat("rivals", self._watch_rivals, RIVALS_INTERVAL_S)
        # As processes, these two would each need the memory of the whole project.
        _repeat("alerts", partial(monitor.run_forever, log, sends_email=bool(settings.ADMINS)), 5)
        if get_settings().backups or get_settings().archive:
            _repeat("backups", self._schedule_backups, 5)

    def _watch_rivals(self) -> None:
        self._rivals.watch_peers(is_serving=self._coordinator.phase is Phase.SERVING)

    def _schedule_backups(self) -> None:
        # The backup of an outdated volume would become the latest one.
        if self._gate.is_confirmed and archive_claim.is_claimed():
            command = [*MANAGE, "raftctl", "autobackup"]
            has_backups = bool(get_settings().backups)
            scheduler.run_forever(command, log, self._note_backup, has_backups=has_backups)

    def _note_backup(self, process: subprocess.Popen[bytes]) -> None:
        self._backup = process

    # -- The services ------------------------------------------------------------------------------

    def _tick(self) -> None:
        self._is_stop_requested = self._is_stop_requested or self._control.is_stop_requested
        level = self._coordinator.level
        if self._is_stopping:
            level = min(level, Level.WEB if time.monotonic() < self._drained_at else Level.NOTHING)
        # Report a level before its processes exist, so that a restore never overlooks them.
        self._running = max(self._running, level)
        if level > self._coordinator.level:
            return
        is_port_busy = maintenance.SERVICE in self._supervisor.processes
        self._update_services(level, is_port_busy=is_port_busy)
        self._update_timers(may_start=level is Level.ALL)
        web = self._supervisor.processes.get("web")
        if web and web.is_stopping and self._coordinator.phase is Phase.PAUSED:
            web.stop(self._deploy.finish_s)  # Visitors are waiting.
        self._running = max(self._find_running(), level)
        if not (is_port_busy and self._coordinator.phase is Phase.SERVING):
            self._publish_state()

    def _update_services(self, level: Level, *, is_port_busy: bool) -> None:
        is_in_maintenance = self._update_maintenance(level)
        self._update_listener(level, is_in_maintenance=is_in_maintenance)
        services = self._own_services()
        if is_in_maintenance and self._listener:
            services[maintenance.SERVICE] = maintenance.service(self._listener)
        # The site starts only when the maintenance page can take no more of its visitors.
        if not is_port_busy:
            services |= self._site_services(level)
        self._supervisor.update(services)

    def _find_running(self) -> Level:
        names = self._supervisor.processes.keys() - {"raftnode", BUCKET_CHECK, maintenance.SERVICE}
        if names - {"web"} or any(timer.process for timer in self._timers.values()):
            return Level.ALL
        return Level.WEB if names else Level.NOTHING

    def _update_maintenance(self, level: Level) -> bool:
        """Return whether to send the maintenance page now, instead of letting requests wait."""
        coordinator = self._coordinator
        is_guest = self._volume_lock is None
        is_serving = coordinator.phase is Phase.SERVING
        self._rivals.announce(is_serving_as_guest=is_guest and is_serving)
        has_rival = not is_serving and self._rivals.might_serve(is_guest=is_guest)
        # The web server of a retired image sends the page itself, and passes until it drains.
        is_replaced = has_rival and coordinator.is_retired
        if is_replaced != self._is_replaced:
            (unsynced.touch if is_replaced else unsynced.remove)(self._drain_directory / "replaced")
            self._is_replaced = is_replaced
        if level or "web" in self._supervisor.processes:
            self._held_until = time.monotonic() + self._deploy.hold_s
            return False
        return not has_rival and self._is_maintenance_due()

    def _is_maintenance_due(self) -> bool:
        if self._is_stopping:
            return not self._signal_count and self._is_only_node
        is_brief = self._coordinator.phase is not Phase.REFUSED
        is_holding = is_brief and time.monotonic() < self._held_until
        return self._coordinator.is_in_charge and not is_holding

    def _update_listener(self, level: Level, *, is_in_maintenance: bool) -> None:
        """Listen while a server runs, and let requests wait while the site pauses or restarts.

        Some platforms' health checks only connect, so a container that must fail does not listen.
        """
        is_ending = self._is_stopping or self._coordinator.phase is Phase.REFUSED
        if is_in_maintenance or (level and not self._deploy.web):
            self._open_listener()
        elif self._listener and (self._deploy.web or (is_ending and not level)):
            self._listener.close()
            self._listener = None

    def _open_listener(self) -> None:
        try:
            self._listener = self._listener or maintenance.listen(self._port)
            self._port_error = ""
        except OSError as error:
            if not self._port_error:
                self._port_error = f"Port {self._port} cannot be used ({error}). Change PORT."
                log(self._port_error)

    def _own_services(self) -> dict[str, Service]:
        """Return the services that run whether or not the release may serve."""
        services = {}
        if not self._is_stopping:
            self._lock_volume()
        if self._volume_lock or not self._is_stopping:
            services["raftnode"] = Service(
                [*MANAGE, "raftnode", f"--wait-for={self._start_file}"],
                RAFTNODE_STOP_TIMEOUT_S,
                environment=self._raftnode_variables,
                is_vital=True,
            )
        if not self._is_stopping and not self._machine.files.is_claimed:
            services[BUCKET_CHECK] = Service([*RUN, CLAIM_OPTION], stop_timeout_s=5)
        return services

    def _site_services(self, level: Level) -> dict[str, Service]:
        verdict = self._coordinator.verdict
        release = {RELEASE_VARIABLE: verdict.release}
        services = {}
        if level and (self._listener or self._deploy.web):
            variables = {DRAIN_DIR_VARIABLE: str(self._drain_directory), "PORT": str(self._port)}
            services["web"] = Service(
                verdict.web,
                verdict.request_timeout_s,
                environment=release | variables,
                listener=self._listener,
            )
        if level is Level.ALL:
            for name, (command, stop_signal) in verdict.workers.items():
                services[name] = Service(command, self._deploy.stop_timeout_s, stop_signal, release)
            if verdict.can_fork_beat:
                self._beat.delegate(services)
        return services

    def _update_timers(self, *, may_start: bool) -> None:
        verdict = self._coordinator.verdict
        release = {RELEASE_VARIABLE: verdict.release}
        for name in verdict.jobs.keys() - self._timers.keys():
            schedule, command = verdict.jobs[name]
            # An interrupted job is never repeated, so it gets no signal.
            service = Service(command, self._deploy.stop_timeout_s, None, release)
            self._timers[name] = Timer(name, schedule, service)
        for timer in self._timers.values():
            timer.skip_until(verdict.restored_at)
            timer.update(may_start=may_start)

    def _publish_state(self) -> None:
        coordinator = self._coordinator
        verdict = coordinator.verdict
        is_serving = coordinator.phase is Phase.SERVING
        state = State(
            phase=coordinator.phase,
            reason=coordinator.reason or self._port_error,
            crashing=self._supervisor.crashing,
            archive_problem=coordinator.decision.unclaimed if is_serving else "",
            restored_itself_at=verdict.restored_at if verdict.was_restore_automatic else 0.0,
            restored_until_ms=verdict.restored_until_ms,
            restore_omissions=verdict.restore_omissions,
            reason_code=coordinator.kind.code if coordinator.reason else "",
            is_unconfirmed=coordinator.decision.is_unconfirmed,
        )
        if self._is_stop_requested:
            state = State(Phase.STOPPED, _describe_stop(), crashing=[], archive_problem="")
        if state != self._state:
            state.write()
            self._state = state
            with suppress(OSError):  # Without this file, a peer that starts asks the bucket.
                (unsynced.touch if is_serving else unsynced.remove)(self._serving_file)

    # -- Stopping ----------------------------------------------------------------------------------

    def _stop(self) -> None:
        """Drain, stop the web server and the workers, and stop the raftnode last."""
        self._begin_stop()
        while self._signal_count < 2 and self._is_busy():
            self._update_drain()
            self._tick()
            time.sleep(TICK_S)
        for name, process in self._supervisor.processes.items():
            process.stop(math.inf if name in {"raftnode", maintenance.SERVICE} else 0)
        for process in self._job_processes():
            process.stop(0)
        while self._supervisor.processes or self._job_processes():
            self._supervisor.update({})
            self._update_timers(may_start=False)
            time.sleep(TICK_S / 5)
        if self._backup:  # The next hour makes it again.
            self._backup.kill()
            self._backup.wait()
        log("All services have stopped." if self._is_stop_requested else "Stopped.")

    def _begin_stop(self) -> None:
        self._coordinator.is_stopping = True
        if self._is_stop_requested:
            log("Stopping the services for a command. The container keeps running.")
        else:
            log("Stopping. Send the signal again to interrupt the running tasks and requests.")
            if self._volume_lock:
                self._linger.begin()
        if child := self._coordinator.child:
            child.terminate()

    def _is_busy(self) -> bool:
        return bool(self._running or self._coordinator.child or self._linger.is_active)

    def _update_drain(self) -> None:
        """Keep serving while this container lingers, unless its web server is already stopping."""
        file = self._drain_directory / "stopping"
        if self._is_stop_requested:
            self._linger.end()
        if self._linger.is_active:
            if time.monotonic() < self._drained_at < math.inf:
                unsynced.remove(file)
                self._drained_at = math.inf
        elif self._drained_at == math.inf:
            unsynced.touch(file)
            self._drained_at = time.monotonic() + self._deploy.drain_s

    def _job_processes(self) -> list[Process]:
        return [timer.process for timer in self._timers.values() if timer.process]


def _describe_stop() -> str:
    start = CONTAINER.instruction("start", node=get_settings().node_id)
    return f"The container's services have been stopped. Unless a repair is running, {start}."


def _repeat(name: str, function: Callable[[], object], interval_s: float) -> None:
    """Call a function in a thread forever, and log each new error."""

    def loop() -> None:
        last_error = ""
        while True:
            try:
                function()
                last_error = ""
            except Exception as error:
                is_expected = isinstance(error, Error | OperationAborted)
                text = str(error) if is_expected else traceback.format_exc()
                if text != last_error:
                    log(f"The {name} thread will try again after this error: {text}")
                last_error = text
                connections.close_all()
            time.sleep(interval_s)

    threading.Thread(target=loop, name=name, daemon=True).start()


def _read_port(default: int) -> int:
    text = os.environ.get("PORT") or str(default)
    if not text.isdecimal() or not 0 < int(text) < 65536:
        raise UsageError(f"PORT must be a number from 1 to 65535, but it is {text!r}.")
    return int(text)
