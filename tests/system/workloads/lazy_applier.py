"""Makes a follower lag as far as it can, so that a read that does not wait is certainly stale.

A lazy machine stores entries as usual, but applies a database's entries only while one of its
application processes is calling the raftnode about that database. Code that waits for current data
therefore finds it, and all other code reads the data of the machine's last call.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from raftdjango.backends.node_client.socket import SocketClient

DIRECTORY = "lazy applier"
"""Exists while the machine is lazy, and contains a file for each call in progress."""
POLL_S = 0.002
CALLS = ("_request", "_try_pipeline", "finish_refresh")
"""The methods of `SocketClient` that wait for a response."""


def install(machine: Path) -> None:
    """Let `lazy_applier()` affect this process. A machine's settings call this."""
    if "raftnode" in sys.argv:
        _delay_entries(machine / DIRECTORY)
    else:
        for name in CALLS:
            if call := getattr(SocketClient, name, None):  # Earlier releases have no early proofs.
                setattr(SocketClient, name, _announcing(call, machine))


@contextmanager
def lazy_applier(machine: Path) -> Iterator[None]:
    """Make the follower that uses the directory `machine` lazy."""
    (machine / DIRECTORY).mkdir()
    try:
        yield
    finally:
        # Unlike deleting, renaming cannot fail because another call begins.
        shutil.rmtree((machine / DIRECTORY).rename(machine / f"former {DIRECTORY}"))


def _announcing(call: Callable[..., Any], machine: Path) -> Callable[..., Any]:
    def wrapper(client: SocketClient, *arguments: Any, **options: Any) -> Any:
        database = Path(client._database).name
        marker = machine / DIRECTORY / f"{database} {os.getpid()} {threading.get_ident()}"
        with suppress(FileNotFoundError):
            marker.touch()
        try:
            return call(client, *arguments, **options)
        finally:
            marker.unlink(missing_ok=True)

    return wrapper


def _delay_entries(directory: Path) -> None:
    from raftdjango.node.applier import (
        Applier,  # Application processes must not import the applier.
    )

    apply_inline = Applier.apply_inline
    apply_batch = Applier.apply_batch

    def leave_to_thread(applier: Applier, entries: Any) -> Any:
        return None if directory.exists() else apply_inline(applier, entries)

    def apply_during_call(applier: Applier, entries: Any) -> Any:
        if directory.exists():
            (_, _, path), *_ = applier._connection.execute("PRAGMA database_list").fetchall()
            while _is_held(directory, Path(path).name):
                time.sleep(POLL_S)
        return apply_batch(applier, entries)

    Applier.apply_inline = leave_to_thread
    Applier.apply_batch = apply_during_call


def _is_held(directory: Path, database: str) -> bool:
    try:
        return not any(marker.name.startswith(f"{database} ") for marker in directory.iterdir())
    except FileNotFoundError:
        return False
