"""Execute the function calls that `raftdjango deploy` sends over standard input.

Each request is one line of JSON, and an empty line is a heartbeat. A call that has begun always
runs to its end, even if the connection breaks, so an interrupted deploy never leaves a machine
between two releases. The deploy lock is held until then.

During a call, the machine can report an *event*, to which the deploy sends one reply.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import threading
import time
from importlib import import_module
from typing import Any, NoReturn

from .site import Site
from .system import PATH, StepFailed, progress, send

HEARTBEAT_INTERVAL_S = 2
SILENCE_TIMEOUT_S = 90
"""How long each side waits for a heartbeat before it gives up on the other."""
HOLDING_SILENCE_TIMEOUT_S = 10
"""The same timeout during a hold, which can then be ended before the held requests fail."""
LOCK_TIMEOUT_S = 900


def serve() -> None:
    """Respond to requests until the connection is closed or falls silent."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    os.umask(0o022)
    os.environ["PATH"] = PATH
    threading.Thread(target=_send_heartbeats, daemon=True).start()
    timeout_s = SILENCE_TIMEOUT_S
    while line := _read_line(timeout_s):
        request = json.loads(line.strip() or "{}")
        # Other lines are heartbeats, or replies that no call has waited for.
        if "function" in request:
            site = Site(**request["site"])
            send(_respond(site, request))
            is_holding = site.holding_file.exists()
            timeout_s = HOLDING_SILENCE_TIMEOUT_S if is_holding else SILENCE_TIMEOUT_S


def _read_line(timeout_s: int) -> bytes:
    # A laptop that goes to sleep never closes the connection. SIGALRM then ends this process,
    # which releases the lock.
    signal.alarm(timeout_s)
    line = sys.stdin.buffer.readline()
    signal.alarm(0)
    return line if line.endswith(b"\n") else b""


def notify(event: str) -> None:
    """Have the deploy handle an event, without waiting for it."""
    send({"event": event})


def notify_and_wait(event: str) -> None:
    """Wait until the deploy has handled an event. Raise `StepFailed` if it fails or disappears."""

    def give_up(*_: object) -> NoReturn:
        raise StepFailed("The connection to the deploy was lost.")

    notify(event)
    previous_handler = signal.signal(signal.SIGALRM, give_up)
    try:
        line = b""
        while not line.strip():
            line = _read_line(SILENCE_TIMEOUT_S) or give_up()
    finally:
        signal.signal(signal.SIGALRM, previous_handler)
    if error := json.loads(line)["error"]:
        raise StepFailed(error)


def _send_heartbeats() -> None:
    while True:
        time.sleep(HEARTBEAT_INTERVAL_S)
        send({})


def _respond(site: Site, request: dict[str, Any]) -> dict[str, Any]:
    module = import_module(f".{request['module']}", __package__)
    function = getattr(module, request["function"])
    try:
        return {"result": function(site, *request["args"], **request["kwargs"])}
    except StepFailed as error:
        return {"error": str(error)}
    except OSError as error:
        return {"error": f"The operating system reported an error: {error}."}


def lock(site: Site, deploy_id: str) -> None:
    """Wait until no other deploy of this site uses the machine, and keep others out from now on."""
    # The descriptor stays open, and the file locked, until this process exits.
    descriptor = os.open(site.lock_file, os.O_RDWR | os.O_CREAT, 0o600)
    if not _try_lock(descriptor):
        holder_id, _, holder_node = os.pread(descriptor, 200, 0).decode().partition(" ")
        if holder_id == deploy_id:
            raise StepFailed(
                f"This is the same machine as {holder_node}, but each node needs a machine of its "
                "own. Correct NODES or DEPLOY['SSH']."
            )
        _wait_for_lock(descriptor)
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, f"{deploy_id} {site.node}".encode(), 0)


def lock_after_deploy(site: Site) -> None:
    """Wait for the deploy lock without a time limit, and hold it until this process exits."""
    fcntl.flock(os.open(site.lock_file, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _wait_for_lock(descriptor: int) -> None:
    progress("Waiting for another deploy to finish on this machine.")
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while not _try_lock(descriptor):
        if time.monotonic() > deadline:
            raise StepFailed(
                "Another deploy is still working on this machine. Wait until it has finished, and "
                "run this command again."
            )
        time.sleep(0.2)
