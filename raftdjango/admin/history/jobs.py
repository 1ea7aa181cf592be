"""Runs a preview or an undo outside the request, and lets every machine follow it.

A job is a thread of the web process that received the request, and a row of `UndoJob`.

* The thread holds a named lock of its own. If another process can acquire that lock, the thread
  has died or can no longer commit anything, so the job has been interrupted.
* A second named lock lets one job in the cluster replay the archive at a time.
* The row's report quotes the site's data, which must not outlive its deletion in this table or in
  backups. The report is therefore encrypted, with a key that exists only in the job's URL.
"""

from __future__ import annotations

import json
import logging
import secrets
import threading
import time
import zlib
from base64 import urlsafe_b64encode
from contextlib import suppress
from datetime import timedelta
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from cryptography.fernet import Fernet
from django.db import connections
from django.db.models import Q
from django.utils import timezone

from raftdjango.backends.node_client.origins import originating
from raftdjango.exceptions import LockNotAcquired
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.locks import LEASE_S, lock, lock_database_alias
from raftdjango.models import UndoJob
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.models import QuerySet

    from raftdjango.utils.files.progress import ProgressCallback

    Work = Callable[["Job"], None]

logger = logging.getLogger("raftdjango.admin")

Stage = UndoJob.Stage
RUNNING = (Stage.PREVIEWING, Stage.UNDOING)
LIFETIME = timedelta(hours=1)
"""How long a job is kept after its last update."""
FINISHED_JOBS_MAX = 100
THREADS_MAX = 3
"""The number of jobs that can run or wait in one process."""
PROGRESS_INTERVAL_S = 1.0
REPLAY_LOCK = "raftdjango: undo"

_free_threads = PerProcess(lambda: threading.BoundedSemaphore(THREADS_MAX))


class Busy(Exception):
    """This process already has as many jobs as it may."""


class Job:
    """A job, as of the last call of `load()`. `report` holds anything that JSON can."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.row = UndoJob(id=sha256(f"id {key}".encode()).hexdigest())
        self.report: dict[str, Any] = {}
        self._cipher = Fernet(urlsafe_b64encode(sha256(f"report {key}".encode()).digest()))
        self._lock_name = f"{REPLAY_LOCK} {self.row.id[:16]}"
        self._progress_due_at = 0.0

    @classmethod
    def start(cls, work: Work, **report: Any) -> Job:
        """Create a job, and run `work` as its preview. Raise `Busy` if there is no thread."""
        job = cls(secrets.token_hex(16))

        def create() -> bool:
            _delete_old_jobs()
            _jobs().create(id=job.row.id, **job._columns(Stage.PREVIEWING, report))
            return True

        job._spawn(create, work)
        return job

    def confirm(self, work: Work) -> None:
        """Run `work` as the undo, unless another request has confirmed this preview first."""
        same_preview = self._rows().filter(stage=Stage.PREVIEWED, report=self.row.report)
        columns = self._columns(Stage.UNDOING, self.report)
        self._spawn(lambda: bool(same_preview.update(**columns)), work)

    def load(self) -> bool:
        """Read the job. Return False if it does not exist or has expired."""
        row = self._rows().exclude(_has_expired()).first()
        if row is None:
            return False
        self.row = row
        self.report = json.loads(zlib.decompress(self._cipher.decrypt(bytes(row.report))))
        return True

    def notice_interruption(self) -> None:
        """Mark a running job as interrupted if its thread is gone."""
        # A thread that has just started may not have acquired its lock yet.
        is_recent = abs(timezone.now() - self.row.updated_at).total_seconds() < LEASE_S
        if self.row.stage not in RUNNING or is_recent:
            return
        with suppress(LockNotAcquired), lock(self._lock_name, timeout=0):
            if self.load():
                self.finish(Stage.INTERRUPTED)

    # -- Methods for the job's thread ----------------------------------------------------------

    def step(self, title: str) -> ProgressCallback:
        """Return a function that publishes the progress of one step."""
        return partial(self._publish, title)

    def _publish(self, title: str, done: int, total: int) -> None:
        # Inside the undo's transaction, the update would be invisible and become part of the undo.
        if time.monotonic() < self._progress_due_at or _is_in_transaction():
            return
        # Between the undo's transactions, it would have the undo's origin.
        with originating(OriginKind.PROCESS, "undo progress"):
            percent = 100 * done // max(total, 1)
            self._rows().update(step=title, percent=percent, updated_at=timezone.now())
        self._progress_due_at = time.monotonic() + PROGRESS_INTERVAL_S

    def finish(self, stage: str, **report: Any) -> None:
        """End the job in a stage and add to its report, unless the job has already ended."""
        if self.row.stage in RUNNING:
            self.report |= report | {"previous_stage": self.row.stage}
            self._rows().update(**self._columns(stage, self.report))
            self.row.stage = stage

    def _spawn(self, claim: Callable[[], bool], work: Work) -> None:
        if not _free_threads.get().acquire(blocking=False):
            raise Busy
        has_started = False
        try:
            if claim():
                run = Job(self.key)._run
                threading.Thread(
                    target=run, args=(work,), name="raftdjango-undo", daemon=True
                ).start()
                has_started = True
        finally:
            if not has_started:
                _free_threads.get().release()

    def _run(self, work: Work) -> None:
        try:
            with lock(self._lock_name), lock(REPLAY_LOCK):
                if self.load() and self.row.stage in RUNNING:
                    self._publish("", 0, 1)
                    work(self)
        except Exception:  # The page reports the job as interrupted.
            logger.exception("A preview or an undo that was started in the admin has failed.")
        finally:
            connections.close_all()
            _free_threads.get().release()

    def _rows(self) -> QuerySet[UndoJob]:
        return _jobs().filter(id=self.row.id)

    def _columns(self, stage: str, report: dict[str, Any]) -> dict[str, Any]:
        encrypted = self._cipher.encrypt(zlib.compress(json.dumps(report).encode()))
        return {
            "stage": stage,
            "report": encrypted,
            "step": "",
            "percent": None,
            "updated_at": timezone.now(),
        }


def _jobs() -> QuerySet[UndoJob]:
    return UndoJob.objects.using(lock_database_alias())


def _has_expired() -> Q:
    return Q(updated_at__lt=timezone.now() - LIFETIME)


def _delete_old_jobs() -> None:
    finished = _jobs().exclude(stage__in=RUNNING).order_by("-updated_at")
    surplus = list(finished.values_list("id", flat=True)[FINISHED_JOBS_MAX:])
    _jobs().filter(_has_expired() | Q(id__in=surplus)).delete()


def _is_in_transaction() -> bool:
    return any(connection.in_atomic_block for connection in connections.all(initialized_only=True))
