"""A Django backend for SQLite that sends its statements to a floor node, which executes them."""

from __future__ import annotations

import socket
from typing import Any

import msgpack
from django.db.backends.sqlite3 import base

from benchmarks.floor.node import frame


class Cursor:
    """Collects statements, and answers each with one row, whose key is 1."""

    rowcount = 1

    def __init__(self, wrapper: DatabaseWrapper) -> None:
        self._wrapper = wrapper
        self._rows = 0

    def execute(self, sql: str, params: Any = ()) -> None:
        self._rows = sql.count("(%s")
        self._wrapper.statements.append((sql.replace("%s", "?"), params))
        if not self._wrapper.in_atomic_block:
            self._wrapper._commit()

    def fetchone(self) -> tuple[int]:
        return (1,)

    def fetchall(self) -> list[tuple[int]]:
        return [(1,)] * self._rows

    def close(self) -> None:
        pass


class DatabaseWrapper(base.DatabaseWrapper):
    """`HOST` is the path of the leader's socket."""

    def init_connection_state(self) -> None:
        self.statements: list[tuple[str, Any]] = []
        self._leader = socket.socket(socket.AF_UNIX)
        self._leader.connect(self.settings_dict["HOST"])

    def create_cursor(self, name: Any = None) -> Any:
        return Cursor(self)

    def _start_transaction_under_autocommit(self) -> None:
        pass

    def _commit(self) -> None:
        entry = msgpack.packb(self.statements, default=str)
        self.statements.clear()
        self._leader.sendall(frame(entry))
        if not self._leader.recv(1):
            raise ConnectionError("The leader has ended.")
