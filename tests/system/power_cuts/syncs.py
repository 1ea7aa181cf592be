"""Intercept the fsync calls of a machine, to cut its power at an exact step or to skip them.

Many steps, such as the creation of a database, are too short for a timed power cut to hit them. A
seccomp filter therefore makes each sync wait for a decision of the test process. This also covers
the syncs of SQLite and of child processes. See seccomp_unotify(2).
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import platform
import re
import select
import socket
import struct
import threading
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.system.power_cuts import linux

SYSTEM_CALLS = {
    "x86_64": {"seccomp": 317, "fsync": 74, "fdatasync": 75},
    "aarch64": {"seccomp": 277, "fsync": 82, "fdatasync": 83},
}

BPF_LOAD_WORD = 0x20
BPF_JUMP_IF_EQUAL = 0x15
BPF_RETURN = 0x06
SECCOMP_SET_MODE_FILTER = 1
SECCOMP_FILTER_FLAG_NEW_LISTENER = 8
SECCOMP_RET_ALLOW = 0x7FFF0000
SECCOMP_RET_USER_NOTIF = 0x7FC00000
SECCOMP_IOCTL_NOTIF_RECV = 0xC0502100
SECCOMP_IOCTL_NOTIF_SEND = 0xC0182101
SECCOMP_USER_NOTIF_FLAG_CONTINUE = 1
REQUEST = struct.Struct("=QI20xQ40x")
"""`struct seccomp_notif`, reduced to its id, the calling thread and the first argument."""
RESPONSE = struct.Struct("=Q12xI")
"""`struct seccomp_notif_resp` with a result of 0, reduced to the request's id and the flags."""


@dataclass
class Breakpoint:
    """Blocks one sync and all syncs after it."""

    pattern: str
    """A regular expression that is searched for in the path of each synced file or directory."""
    skip: int = 0
    """The number of matching syncs to let through first."""
    reached_at: str | None = None
    """The path of the first blocked sync."""

    def blocks(self, path: str) -> bool:
        if self.reached_at is None and re.search(self.pattern, path):
            if self.skip:
                self.skip -= 1
            else:
                self.reached_at = path
        return self.reached_at is not None


class SyncMonitor:
    """Allows, blocks or skips the syncs of processes that called `intercept(monitor.address)`."""

    def __init__(self) -> None:
        self.breakpoint: Breakpoint | None = None
        self.skips_syncs = False
        """Whether syncs report success without writing anything."""
        self.address = f"\0raftdjango-syncs-{uuid.uuid4()}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(self.address)
        self._listeners: set[int] = set()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._socket.sendto(b"close", self.address)
        self._thread.join()
        self._socket.close()
        for listener in self._listeners:
            os.close(listener)

    def _serve(self) -> None:
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        while True:
            for descriptor, events in poller.poll():
                if descriptor == self._socket.fileno():
                    message, listeners, _, _ = socket.recv_fds(self._socket, 16, 1)
                    if message == b"close":
                        return
                    self._listeners.add(listeners[0])
                    poller.register(listeners[0], select.POLLIN)
                elif events & select.POLLIN:
                    with suppress(FileNotFoundError, ProcessLookupError):  # The caller was killed.
                        self._answer(descriptor)
                elif events & select.POLLHUP:
                    poller.unregister(descriptor)
                    self._listeners.remove(descriptor)
                    os.close(descriptor)

    def _answer(self, listener: int) -> None:
        request = fcntl.ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, bytes(REQUEST.size))
        request_id, thread_id, descriptor = REQUEST.unpack(request)
        if point := self.breakpoint:
            path = Path(f"/proc/{thread_id}/fd/{descriptor}").readlink()
            if point.blocks(str(path)):
                return
        flags = 0 if self.skips_syncs else SECCOMP_USER_NOTIF_FLAG_CONTINUE
        fcntl.ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, RESPONSE.pack(request_id, flags))


def intercept(address: str) -> None:
    """Submit the syncs of this process and its future children to the monitor at `address`."""
    numbers = SYSTEM_CALLS[platform.machine()]
    # Each instruction has an operation, the jump distances if true and if false, and an operand.
    instructions = [
        (BPF_LOAD_WORD, 0, 0, 0),  # The number of the system call.
        (BPF_JUMP_IF_EQUAL, 2, 0, numbers["fsync"]),
        (BPF_JUMP_IF_EQUAL, 1, 0, numbers["fdatasync"]),
        (BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW),
        (BPF_RETURN, 0, 0, SECCOMP_RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    listener = linux.call(
        "syscall",
        numbers["seccomp"],
        SECCOMP_SET_MODE_FILTER,
        SECCOMP_FILTER_FLAG_NEW_LISTENER,
        program,
    )
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.connect(address)
        socket.send_fds(connection, [b"listener"], [listener])
    os.close(listener)
