"""Replaces the clocks, threads, randomness and sockets in raftdjango's modules."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import pkgutil
import queue
import random
import shutil
import sqlite3
import sys
import threading
import time
from pathlib import Path
from types import ModuleType, SimpleNamespace

import raftdjango.node
from raftcore.storage.wal import WriteAheadLog
from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.node_client import socket as client_socket
from raftdjango.formats.data_dir import boot_marker
from raftdjango.node import life_cycle, process
from raftdjango.node.applier import Applier
from raftdjango.node.link import remote, transport
from raftdjango.node.members import join_requests
from raftdjango.node.raft import opening, state
from raftdjango.node.replica import uplink
from raftdjango.node.status.reuse import ReportedStatus
from tests.support import waiting
from tests.support.simulated_nodes import clockwork, idleness
from tests.support.simulated_nodes.app_socket import SimulatedAppSocket, SimulatedStream
from tests.support.simulated_nodes.clockwork import PROCESS, the_loop
from tests.support.simulated_nodes.network import BlockingCalls, SimulatedLink, probe_address
from tests.support.simulated_nodes.streams import open_stream

EPOCH_S = 1_700_000_000.0
SEGMENT_BYTES = 64 * 1024
DISK_BYTES = 200 << 30


class Module(threading.local):
    """A proxy for a module that overrides some names, but only in the simulator's OS thread.

    Threads of earlier tests may still run, such as the backend's watchdog.
    """

    def __init__(self, real: ModuleType) -> None:
        self._real = real

    def __getattr__(self, name):
        return getattr(self._real, name)


def _override(real: ModuleType, **names) -> Module:
    # `threading.local` runs `__init__` in every thread, so the names must be set outside it.
    module = Module(real)
    vars(module).update(names)
    return module


class NoHttpServer:
    """Replaces `HttpServer`. `network.py` calls the handlers directly instead."""

    certificate = None

    def __init__(self, settings, node) -> None:
        self.settings = settings

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass


class Connection(sqlite3.Connection):
    """A connection whose backup waits in virtual time for another connection's write lock."""

    def backup(self, target, *, progress=lambda *fields: None, sleep=0.25, **options) -> None:
        def step(status: int, remaining: int, total: int) -> None:
            progress(status, remaining, total)
            if status in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
                clockwork.sleep(sleep)

        super().backup(target, progress=step, sleep=0, **options)


def _modules(rng: random.Random) -> dict[str, Module]:
    """Return the replacement modules by name."""

    def now() -> float:
        return the_loop().time()

    def wall() -> float:
        machine = getattr(PROCESS.get(), "machine", None)
        return EPOCH_S + the_loop().now_s + getattr(machine, "clock_ahead_s", 0.0)

    def fsync(descriptor: int) -> None:
        running = PROCESS.get()
        if running is not None:
            path = Path(f"/proc/self/fd/{descriptor}").readlink()
            machine = running.machine
            # A raftnode syncs a database right after its `-wal` file, which counts as one step.
            if running is not machine.process or path not in machine.databases.values():
                machine.before_io(path)
            machine.on_sync(path)

    def connect(path, **options) -> sqlite3.Connection:
        # A module may keep an in-memory connection beyond the end of a process.
        if (running := PROCESS.get()) is None or path == ":memory:":
            return sqlite3.connect(path, **options)
        running.machine.before_io(Path(path))
        connection = sqlite3.connect(path, **{"factory": Connection} | options)
        running.connections.append(connection)
        return connection

    def disk_usage(directory):
        if (running := PROCESS.get()) is None:
            return shutil.disk_usage(directory)
        return SimpleNamespace(total=DISK_BYTES, free=running.machine.free_bytes)

    return {
        "shutil": _override(shutil, disk_usage=disk_usage),
        "sqlite3": _override(sqlite3, connect=connect),
        "time": _override(
            time,
            monotonic=now,
            monotonic_ns=lambda: int(now() * 1e9),
            time=wall,
            time_ns=lambda: int(wall() * 1e9),
            sleep=clockwork.sleep,
        ),
        "threading": _override(threading, Thread=clockwork.Thread, Event=clockwork.Event),
        "random": _override(
            random,
            Random=lambda *seed: random.Random(*(seed or [rng.getrandbits(64)])),
            random=rng.random,
        ),
        "os": _override(os, urandom=rng.randbytes, fsync=fsync),
    }


def _open_log(directory, **options):
    disk = PROCESS.get().machine.disk
    return WriteAheadLog.open(
        directory, segment_bytes=SEGMENT_BYTES, disk=disk, prepare_ahead=False, **options
    )


def _apply_batch(applier, entries, apply=Applier.apply_batch):
    if before := PROCESS.get().machine.before_applying:
        before()
    return apply(applier, entries)


def _apply_at_once(applier, entries, apply=Applier.apply_inline):
    # The event loop must not wait, so it leaves the entries to the applier's thread.
    return None if PROCESS.get().machine.before_applying else apply(applier, entries)


@functools.cache
def _import_all() -> None:
    for found in pkgutil.walk_packages(raftdjango.node.__path__, "raftdjango.node."):
        importlib.import_module(found.name)


@contextlib.contextmanager
def installed(rng: random.Random):
    """Make raftdjango's modules use the replacements during the `with` block."""
    _import_all()
    stand_ins = _modules(rng)
    undo: list[tuple[object, str, object]] = []

    def put(where, name: str, what) -> None:
        undo.append((where, name, getattr(where, name)))
        setattr(where, name, what)

    for module in [
        loaded for name, loaded in sys.modules.items() if name.startswith("raftdjango.")
    ]:
        for name, stand_in in stand_ins.items():
            if module.__dict__.get(name) is stand_in._real:
                put(module, name, stand_in)
        if module.__dict__.get("SimpleQueue") is queue.SimpleQueue:
            put(module, "SimpleQueue", clockwork.SimpleQueue)
    put(waiting, "time", stand_ins["time"])
    # A status request costs more CPU time than simulating 50 ms of an idle cluster.
    put(waiting, "PAUSE_S_MIN", 0.05)
    put(waiting, "PAUSE_S_MAX", 1.0)
    # Otherwise a run would depend on the seeds that its process has run before.
    put(proposal_ids, "_pid", -1)
    put(proposal_ids, "_counter", 0)
    put(life_cycle, "AppSocketServer", SimulatedAppSocket)
    put(process, "HttpServer", NoHttpServer)
    put(uplink, "open_stream", open_stream)
    put(client_socket, "group_of", lambda alias: alias)  # A group may not be in `DATABASES`.
    put(client_socket, "Stream", SimulatedStream)
    put(transport, "PeerLink", SimulatedLink)
    put(remote, "PostClient", BlockingCalls)
    put(join_requests, "probe_address", probe_address)
    put(opening, "WriteAheadLog", SimpleNamespace(open=_open_log))
    put(ReportedStatus, "reuse", idleness.checked_reuse)
    put(state, "Ticker", idleness.CheckedTicker)
    put(Applier, "apply_batch", _apply_batch)
    put(Applier, "apply_inline", _apply_at_once)
    put(boot_marker, "boot_id", lambda: b"%36d" % PROCESS.get().machine.power_cuts)
    try:
        yield
    finally:
        for where, name, what in reversed(undo):
            setattr(where, name, what)
