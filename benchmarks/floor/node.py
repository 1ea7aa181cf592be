"""`python -m benchmarks.floor.node DIRECTORY PORT [PORT]` runs one floor node.

Given one port, the node is a follower that listens on it. Given two, it leads the followers at
those ports. Like a raftnode under load, the leader waits for only one follower. Every `GATHER_S`
seconds, the other follower receives its entries, and both followers apply their pending entries.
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
HEADER_BYTES = 4
READ_BYTES = 64 * 1024


class Node:
    """A node with a circular log and a database."""

    def __init__(self, directory: Path) -> None:
        self._log = os.open(directory / "log", os.O_WRONLY | os.O_CREAT)
        for _ in range(LOG_BYTES // PAGE_BYTES):
            os.write(self._log, bytes(PAGE_BYTES))
        os.fsync(self._log)
        self._offset = 0
        self._database = sqlite3.connect(directory / "db.sqlite3")
        self._database.execute("PRAGMA synchronous = NORMAL")

    def take(self, writer: socket.socket, data: bytes) -> bytes | None:
        """The entry that a writer's request proposes, if any."""
        return data

    def append(self, entries: list[bytes]) -> None:
        self._offset += os.pwrite(self._log, b"".join(entries), self._offset % LOG_BYTES)
        os.fdatasync(self._log)

    def apply(self, entries: list[bytes]) -> None:
        with self._database:
            for entry in entries:
                for sql, params in msgpack.unpackb(entry):
                    self._database.execute(sql, params).fetchall()

    def answer(self, position: int) -> bytes:
        """Return the response for the entry at `position` in the most recently applied batch."""
        return b"."


def frame(data: bytes) -> bytes:
    return len(data).to_bytes(HEADER_BYTES) + data


def read_frame(writer: socket.socket) -> bytes:
    """Return the next frame's payload, or empty bytes if the connection is closed."""
    data = writer.recv(READ_BYTES)
    if missing := HEADER_BYTES + int.from_bytes(data[:HEADER_BYTES]) - len(data):
        data += writer.recv(missing, socket.MSG_WAITALL)
    return data[HEADER_BYTES:]


def follow(node: Node, port: int) -> None:
    with socket.create_server(("127.0.0.1", port)) as server:
        print("ready", flush=True)
        leader, _ = server.accept()
    leader.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    messages = msgpack.Unpacker()
    gathered = []
    while data := leader.recv(READ_BYTES):
        messages.feed(data)
        for entries, is_awaited, applies in messages:
            node.append(entries)
            if is_awaited:
                leader.send(b".")
            gathered += entries
            if applies:
                node.apply(gathered)
                gathered = []


def connect(port: int) -> socket.socket:
    follower = socket.create_connection(("127.0.0.1", port))
    follower.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return follower


def lead(node: Node, path: Path, ports: list[int]) -> None:
    quick, other = map(connect, ports)
    server = socket.create_server(str(path), family=socket.AF_UNIX)
    print("ready", flush=True)
    writers: list[socket.socket] = []
    gathered = []
    due = 0.0
    while True:
        proposed: dict[socket.socket, bytes] = {}
        for ready in select.select([server, *writers], [], [])[0]:
            if ready is server:
                writers.append(server.accept()[0])
            elif data := read_frame(ready):
                if entry := node.take(ready, data):
                    proposed[ready] = entry
            else:
                writers.remove(ready)
                ready.close()
        if not proposed:
            continue
        entries = list(proposed.values())
        is_due = time.monotonic() >= due
        quick.sendall(msgpack.packb((entries, True, is_due)))
        gathered += entries
        if is_due:
            other.sendall(msgpack.packb((gathered, False, True)))
            gathered = []
            due = time.monotonic() + GATHER_S
        node.append(entries)
        if not quick.recv(1):
            return
        node.apply(entries)
        for position, writer in enumerate(proposed):
            writer.send(node.answer(position))


def main(kind: type[Node]) -> None:
    directory = Path(sys.argv[1])
    ports = [int(port) for port in sys.argv[2:]]
    if len(ports) == 1:
        follow(kind(directory), *ports)
    else:
        lead(kind(directory), directory / "node.sock", ports)


if __name__ == "__main__":
    main(Node)
