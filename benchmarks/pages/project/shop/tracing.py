"""Records when each process reaches each step of a write lock handover.

`benchmarks.pages.handover` installs this app configuration and reads the files that it writes.
"""

import atexit
import json
import os
import pkgutil
import time
from functools import wraps
from pathlib import Path
from typing import Any

from django.apps import AppConfig
from django.conf import settings

BACKEND = "raftdjango.backends.sqlite3"
TRACED_METHODS = [
    # The class, the method, and the events to record before and after each call.
    (f"{BACKEND}.write_lock.WriteLock", "_wait", None, "granted"),
    (f"{BACKEND}.committer.Committer", "commit", "commit", None),
    ("raftdjango.client.socket.SocketClient", "propose", "proposed", None),
    ("raftdjango.node.raft.proposals.leader.Intake", "append", "appended", None),
    ("raftdjango.node.raft.log_writer.LogWriter", "_write", "writing", "synced"),
    ("raftdjango.node.database.applier_runner.ApplierRunner", "put", "applying", None),
    ("raftdjango.node.group.Group", "on_applied", "applied", None),
    ("raftdjango.write_lock.node.Locks", "_deliver_grant", "granting", None),
]

# The events stay in memory until the process exits, so that recording them needs no I/O.
_events: list[tuple[float, str, float]] = []


class TracedShopConfig(AppConfig):
    name = "shop"

    def ready(self) -> None:
        for class_path, method_name, before, after in TRACED_METHODS:
            _trace(pkgutil.resolve_name(class_path), method_name, before, after)
        atexit.register(_write_events)


def _trace(owner: type, method_name: str, before: str | None, after: str | None) -> None:
    method = getattr(owner, method_name)

    @wraps(method)
    def traced(*args: Any, **kwargs: Any) -> Any:
        if before:
            _events.append((time.monotonic(), before, time.thread_time()))
        result = method(*args, **kwargs)
        if after:
            _events.append((time.monotonic(), after, time.thread_time()))
        return result

    setattr(owner, method_name, traced)


def _write_events() -> None:
    Path(f"{settings.TRACE_PREFIX}.{os.getpid()}.json").write_text(json.dumps(_events))
