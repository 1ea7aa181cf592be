"""Scripts that application processes run for the tests of long migrations."""

from __future__ import annotations

import io
import re
from pathlib import Path
from unittest import mock

from django.contrib.auth.models import User, update_last_login
from django.core.management import call_command
from django.db import connection, transaction

from raftdjango import consistency, locks
from raftdjango.backends.node_client import work
from raftdjango.backends.sqlite3 import write_lock
from raftdjango.integration import migration_lease
from raftdjango.management import migration_progress
from raftdjango.transaction import transaction_mode
from tests.support.project.models import Item


def migrate(target: str, lease_ms: int = migration_lease.LEASE_MS) -> str:
    """Migrate and return the output. A short lease expires quickly if the process is killed."""
    output = io.StringIO()
    lease = {
        "LEASE_MS": lease_ms,
        "RENEW_INTERVAL_S": lease_ms / 6000,
        "RESULT_TIMEOUT_S": lease_ms / 6000,
    }
    with (
        mock.patch.multiple(migration_lease, **lease),
        mock.patch.object(migration_progress, "DISPLAY_DELAY_S", 0.5),
    ):
        call_command("migrate", "growing", target, stdout=output, stderr=output)
    return output.getvalue()


def growth_of_memory(target: str) -> int:
    """Migrate, and return the increase in this process's peak memory use, in MiB."""

    def peak() -> int:
        return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) // 1024

    before = peak()
    migrate(target)
    return peak() - before


def rows(sql: str) -> list[tuple[object, ...]]:
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()


def read_in_transaction() -> int:
    """Read in a transaction, as a GET request does with `ATOMIC_REQUESTS`."""
    with work.recognized(), transaction_mode("DEFERRED"), transaction.atomic():
        return len(rows("SELECT * FROM growing_gate"))


def read_at_level(name: str, *arguments: float) -> None:
    with getattr(consistency, name)(*arguments, timeout_s=0.5):
        rows("SELECT * FROM growing_gate")


def write_blindly(name: str) -> None:
    Item.objects.create(name=name)


def write_or_give_up(name: str) -> None:
    connection.ensure_connection()
    connection.replication.transaction.lock.timeout_s = 0
    with mock.patch.object(write_lock, "ACQUIRE_TIMEOUT_S", 0.1):
        write_blindly(name)


def write_in_transaction(name: str) -> None:
    with transaction.atomic():
        Item.objects.create(name=name, value=Item.objects.count())


def write_under_named_lock(name: str) -> None:
    with locks.lock(name):
        write_blindly(name)


def create_users(count: int) -> None:
    User.objects.bulk_create(User(username=f"user {number}") for number in range(count))


def log_in(name: str) -> None:
    update_last_login(None, User.objects.get(username=name))
