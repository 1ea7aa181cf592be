"""An app that records each wait and refresh of its process, and can read while it loads."""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from functools import wraps

from django.apps import AppConfig
from django.conf import settings
from django.db import DatabaseError, connections

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3.read_waits import ReadWaiter
from raftdjango.conf import replicated_aliases
from tests.support.shop.notes import note


def record_calls(owner: type, name: str, kind: str) -> None:
    method = getattr(owner, name)

    @wraps(method)
    def recorded(*args, **kwargs):
        note(kind, command=sys.argv[1:], thread=threading.current_thread().name)
        return method(*args, **kwargs)

    setattr(owner, name, recorded)


def read_all_databases() -> None:
    for alias in replicated_aliases():
        connections[alias].introspection.table_names()


class WaitsConfig(AppConfig):
    name = "tests.system.waits"

    def ready(self) -> None:
        record_calls(ReadWaiter, "_catch_up", "wait")
        record_calls(SocketClient, "refresh", "refresh")
        if getattr(settings, "READS_IN_READY", False):
            with suppress(DatabaseError):
                read_all_databases()
