"""Scripts for the manual's job queue, and for a long query."""

from __future__ import annotations

import time
from pathlib import Path

from django.db import connection, transaction

from raftdjango.transaction import yield_lock
from tests.support.project.models import Item
from tests.support.waiting import wait_until

__all__ = ["finish_job_after", "query_until", "work_on_queue"]


def work_on_queue(name: str, runs_file: str, job_s: float, skips: bool = True) -> None:
    """Poll for the job until it is done. Each run of the job adds a line to `runs_file`."""
    jobs = Item.objects.filter(name=name, value=0)
    while jobs.exists():
        with transaction.atomic():
            job = jobs.select_for_update(skip_locked=skips).first()
            if job is not None:
                yield_lock()
                with Path(runs_file).open("a") as runs:
                    runs.write("run\n")
                time.sleep(job_s)
                job.value = 1
                job.save()
        time.sleep(0.1)


def finish_job_after(name: str, runs_file: str, finish_file: str) -> None:
    """Run a job under the write lock, and commit it as soon as `finish_file` exists."""
    with transaction.atomic():
        job = Item.objects.select_for_update().get(name=name)
        job.value = 1
        job.save()
        Path(runs_file).write_text("run\n")
        while not Path(finish_file).exists():
            time.sleep(0.005)


def query_until(started_file: str, stop_file: str) -> int:
    """Run a query that lasts until `stop_file` exists, and then count the transaction's items."""

    def wait() -> None:
        Path(started_file).touch()
        wait_until(Path(stop_file).exists, "the end of the query")

    with transaction.atomic(), connection.cursor() as cursor:
        connection.connection.create_function("wait", 0, wait)
        cursor.execute("SELECT wait()")
        return Item.objects.count()
