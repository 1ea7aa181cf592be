"""The Celery app, and the scripts that the benchmark runs in an application process."""

from __future__ import annotations

import os
from io import StringIO

import celery
from django.core.management import call_command
from django.db import connection, transaction

app = celery.Celery("benchmarks")
app.config_from_object("django.conf:settings", namespace="CELERY")

ROW_BYTES = 4000


def fill(size: int) -> None:
    """Store `size` bytes of random data, which is as incompressible as most uploads."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("CREATE TABLE content (id INTEGER PRIMARY KEY, data BLOB)")
        rows = [(key, os.urandom(ROW_BYTES)) for key in range(size // ROW_BYTES)]
        cursor.executemany("INSERT INTO content VALUES (%s, %s)", rows)


def change(size: float) -> None:
    """Overwrite about `size` bytes."""
    with transaction.atomic(), connection.cursor() as cursor:
        for key in range(round(size / ROW_BYTES)):
            cursor.execute(
                "UPDATE content SET data = %s WHERE id = %s", [os.urandom(ROW_BYTES), key]
            )


def back_up() -> None:
    call_command("raftctl", "autobackup", "--force", "--timeout=60", stdout=StringIO())


def rehearse() -> None:
    from raftdjango.ops.restore.rehearsal import rehearse_all

    rehearse_all()


def is_celery_ready(workers: int) -> bool:
    from raftdjango.models import LockPlace

    replies = app.control.ping(limit=workers, timeout=5)
    return len(replies) == workers and LockPlace.objects.exists()
