"""The simulated network between the machines: a process that relays loopback TCP with a delay.

The relay runs at real-time priority if permitted, since a real network does not wait for a CPU.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from statistics import median

HOST = "127.0.0.1"


class Network:
    """Starts the relay and controls it."""

    def __init__(self) -> None:
        self._relay = subprocess.Popen(
            [sys.executable, "-I", __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,  # Survive Ctrl-C, because the systems need the relay to shut down.
        )
        self._command_lock = threading.Lock()
        with socket.create_server((HOST, 0)) as server:
            self._near = socket.create_connection((HOST, self.route(server.getsockname()[1])))
            self._far, _ = server.accept()

    def route(self, port: int, host: str = HOST) -> int:
        """Return the port of `host` through which another machine reaches `port`."""
        return int(self._send_command(f"route {port} {host}"))

    def set_round_trip(self, milliseconds: float) -> float:
        """Set the round-trip time, including relay overhead. Return the measured time in ms."""
        wanted_s = milliseconds / 1000
        self._send_command(f"delay {wanted_s / 2}")
        excess_s = self._ping(wanted_s) - wanted_s
        self._send_command(f"delay {max(0, wanted_s - excess_s) / 2}")
        return self._ping(wanted_s) * 1000

    def close(self) -> None:
        self._near.close()
        self._far.close()
        self._relay.communicate()

    def _ping(self, expected_s: float) -> float:
        times_s = []
        for _ in range(3 if expected_s > 0.01 else 51):
            began = time.perf_counter()
            self._near.send(b".")
            self._far.send(self._far.recv(1))
            self._near.recv(1)
            times_s.append(time.perf_counter() - began)
        return median(times_s)

    def _send_command(self, command: str) -> str:
        assert self._relay.stdin and self._relay.stdout
        with self._command_lock:
            print(command, file=self._relay.stdin, flush=True)
            return self._relay.stdout.readline()


class Relay:
    """The relay process. It uses `select()`, whose timeout has sub-millisecond resolution."""

    def __init__(self) -> None:
        self._delay_s = 0.0
        self._targets: dict[socket.socket, int] = {}
        """The port to which each listening socket forwards."""
        self._partners: dict[socket.socket, socket.socket] = {}
        """Maps each open connection to the connection that receives its data."""
        self._in_transit: deque[tuple[float, socket.socket, bytes]] = deque()
        """Data in transit, as (due time, receiver, data). Empty data marks the end of a stream."""
        self._unsent: dict[socket.socket, bytes] = {}
        """Data that is due but did not fit into the receiver's buffer."""

    def run(self) -> None:
        """Relay until the input ends."""
        while True:
            wait_s = max(0, self._in_transit[0][0] - time.monotonic()) if self._in_transit else None
            sources = [sys.stdin, *self._targets, *self._partners]
            readable, writable, _ = select.select(sources, list(self._unsent), [], wait_s)
            for source in readable:
                if source in self._partners:
                    self._receive(source)
                elif source in self._targets:
                    self._accept(source)
                elif line := sys.stdin.readline():
                    print(self._execute(*line.split()), flush=True)
                else:
                    return
            for receiver in writable:
                self._send(receiver, b"")
            while self._in_transit and self._in_transit[0][0] <= time.monotonic():
                self._send(*self._in_transit.popleft()[1:])

    def _execute(self, command: str, argument: str, host: str = HOST) -> object:
        if command == "delay":
            self._delay_s = float(argument)
            return "done"
        listener = socket.create_server((host, 0))
        self._targets[listener] = int(argument)
        return listener.getsockname()[1]

    def _accept(self, listener: socket.socket) -> None:
        near, _ = listener.accept()
        try:
            far = socket.create_connection((HOST, self._targets[listener]))
        except OSError:
            near.close()
            return
        for end in (near, far):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end.setblocking(False)
        self._partners |= {near: far, far: near}

    def _receive(self, source: socket.socket) -> None:
        try:
            data = source.recv(65536)
        except OSError:
            data = b""
        self._in_transit.append((time.monotonic() + self._delay_s, self._partners[source], data))
        if not data:
            del self._partners[source]  # A socket closes once nothing refers to it.

    def _send(self, receiver: socket.socket, data: bytes) -> None:
        data = self._unsent.pop(receiver, b"") + data
        with suppress(OSError):  # The receiver has disconnected. `_receive` detects that too.
            if not data:
                receiver.shutdown(socket.SHUT_WR)
                return
            with suppress(BlockingIOError):
                data = data[receiver.send(data) :]
            if data:
                self._unsent[receiver] = data


if __name__ == "__main__":
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    Relay().run()
