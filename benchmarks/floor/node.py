"""`python -m benchmarks.floor.node FOLDER PORT [PORT]`: a follower on one port, or the leader of two.

As raftnodes do under load, the leader waits for one follower.  The other one gets its entries, and both apply
theirs, once in `GATHER_S`.
"""

from __future__ import annotations

import os
import select
import socket
import sqlite3
import sys
import time
from pathlib import Path

import msgpack

GATHER_S = 0.02
LOG_BYTES = 16 * 1024 * 1024
PAGE_BYTES = 4096
READ_BYTES = 64 * 1024


class Disk:
    """A log that overwrites itself, and a database."""

    def __init__(self, folder: Path) -> None:
        self._log = os.open(folder / "log", os.O_WRONLY | os.O_CREAT)
        for _ in range(LOG_BYTES // PAGE_BYTES):
            os.write(self._log, bytes(PAGE_BYTES))
        os.fsync(self._log)
        self._offset = 0
        self._database = sqlite3.connect(folder / "db.sqlite3")
        self._database.execute("PRAGMA synchronous = NORMAL")

    def append(self, entries: list[bytes]) -> None:
        self._offset += os.pwrite(self._log, b"".join(entries), self._offset % LOG_BYTES)
        os.fdatasync(self._log)

    def apply(self, entries: list[bytes]) -> None:
        with self._database:
            for entry in entries:
                for sql, params in msgpack.unpackb(entry):
                    self._database.execute(sql, params).fetchall()


def follow(disk: Disk, port: int) -> None:
    with socket.create_server(("127.0.0.1", port)) as server:
        print("ready", flush=True)
        leader, _ = server.accept()
    leader.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    messages, gathered = msgpack.Unpacker(), []
    while data := leader.recv(READ_BYTES):
        messages.feed(data)
        for entries, is_awaited, applies in messages:
            disk.append(entries)
            if is_awaited:
                leader.send(b".")
            gathered += entries
            if applies:
                disk.apply(gathered)
                gathered = []


def lead(disk: Disk, path: Path, ports: list[int]) -> None:
    quick, other = (socket.create_connection(("127.0.0.1", port)) for port in ports)
    for follower in (quick, other):
        follower.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    server = socket.create_server(str(path), family=socket.AF_UNIX)
    print("ready", flush=True)
    writers: dict[socket.socket, msgpack.Unpacker] = {}
    gathered, due = [], 0.0
    while True:
        proposed: dict[socket.socket, bytes] = {}
        for ready in select.select([server, *writers], [], [])[0]:
            if ready is server:
                writers[server.accept()[0]] = msgpack.Unpacker()
            elif data := ready.recv(READ_BYTES):
                writers[ready].feed(data)
                proposed.update((ready, entry) for entry in writers[ready])
            else:
                del writers[ready]
                ready.close()
        if not proposed:
            continue
        entries, is_due = list(proposed.values()), time.monotonic() >= due
        quick.sendall(msgpack.packb((entries, True, is_due)))
        gathered += entries
        if is_due:
            other.sendall(msgpack.packb((gathered, False, True)))
            gathered, due = [], time.monotonic() + GATHER_S
        disk.append(entries)
        if not quick.recv(1):
            return
        disk.apply(entries)
        for writer in proposed:
            writer.send(b".")


def main() -> None:
    folder, ports = Path(sys.argv[1]), [int(port) for port in sys.argv[2:]]
    if len(ports) == 1:
        follow(Disk(folder), *ports)
    else:
        lead(Disk(folder), folder / "socket", ports)


if __name__ == "__main__":
    main()
