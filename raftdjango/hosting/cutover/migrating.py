"""Migrate during a cutover, and decide which code fits the databases afterwards.

One machine migrates. If it fails, or if the deploy disappears, any machine can conclude the
cutover. Old code must then never start while a migration can still be committed, and all machines
must reach the same result. Three rules ensure that:

1. Migrating and concluding both need the main database's migration lock. So a machine that
   concludes waits for as long as the migrating process is alive.
2. The migrating process writes under the cutover's id, as if that id were a release. Concluding
   retires the id first, so a process that was only paused can commit nothing afterwards.
3. The first result is stored, and is final.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.core.management import call_command
from django.db import connections
from django.db.migrations.recorder import MigrationRecorder

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import (
    RELEASE_VARIABLE,
    backed_up_aliases,
    database_path,
    get_settings,
    group_of,
    main_alias,
    replicated_aliases,
)
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.data_dir.undo_backups import new_undo_backup, undo_backups
from raftdjango.hosting.cutover import records
from raftdjango.hosting.deploy.remote.cutover_command import Fit
from raftdjango.integration.migration_lease import migration_lock
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import has_failed_rehearsal
from raftdjango.ops.health.status import get_status
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.utils.files import durable
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from raftdjango.hosting.deploy.remote.cutover_command import (
        CutoverJob,
        CutoverRestorePoint,
        CutoverResult,
    )
    from raftdjango.integration.migration_analysis.reports import Step

STATUS_TIMEOUT_S = 10.0


def reverse(job: CutoverJob) -> None:
    """Reverse the migrations that the new release does not have, in the release that has them."""
    assert job["reversal"] is not None
    with _exclusive():
        _run(job, job["reversal"]["commands"])


def migrate(job: CutoverJob, on_retired: Callable[[], object] | None = None) -> CutoverResult:
    """Apply the new release's migrations, and conclude the cutover.

    `on_retired` is called before the first migration, once the other releases cannot write.
    """
    with _exclusive():
        _run(job, job["commands"], on_retired)
        result = _decide(job)
        result["indexes"] = {
            alias: replication_of(connections[alias]).refresh() for alias in _aliases(job)
        }
    # After a failure, an older backup may be the only one from before the first attempt.
    if result["fit"] == Fit.NEW:
        for alias in result["restore_points"]:
            prune_restore_points(alias)
    return result


def conclude(job: CutoverJob) -> CutoverResult:
    """Prevent any further migration by this cutover, and return its result.

    Afterwards, this machine has applied everything that the cutover wrote.
    """
    catch_up([main_alias()])
    result = records.read_result(job["id"])
    # Visitors are waiting, so the machines don't queue for the lock only to read a final result.
    if result is None or result["fit"] is None:
        result = _decide(job)
    catch_up(_aliases(job))
    return result


def catch_up(aliases: Iterable[str]) -> None:
    """Wait until this machine has applied all commits, for as long as it makes progress.

    A raftnode counts as ready while it is a few entries behind, even if they are migrations.
    """
    for alias in aliases:
        replication = replication_of(connections[alias])
        applied_index = None
        while True:
            try:
                replication.refresh()
                break
            except ReplicationError:
                status = replication.client.status(timeout_s=STATUS_TIMEOUT_S)
                if status.get("applied_index") == applied_index and not status.get("long_entry"):
                    raise
                applied_index = status.get("applied_index")


def _decide(job: CutoverJob) -> CutoverResult:
    with _exclusive():
        result = records.read_result(job["id"])
        if result is None:
            records.undo_retirements(_aliases(job), job["id"])
            result = {"fit": Fit.PREVIOUS, "restore_points": {}}
            records.write_result(job["id"], result)
        elif result["fit"] is None:
            result["fit"], result["partial_step"] = _settle(job)
            records.write_result(job["id"], result)
        return result


def choose_fit(steps: Sequence[Step], is_done: Callable[[Step], bool]) -> Fit:
    """Return which code fits the databases after an attempt to perform the steps in order."""
    if all(map(is_done, steps)):
        return Fit.NEW
    has_hazard = any(step["hazard"] for step in steps if is_done(step))
    return Fit.NEITHER if has_hazard or find_partial_step(steps, is_done) else Fit.PREVIOUS


def find_partial_step(steps: Sequence[Step], is_done: Callable[[Step], bool]) -> Step | None:
    """Return the step that has failed, if it may have left harmful changes behind."""
    failed = next((step for step in steps if not is_done(step)), None)
    return failed if failed and failed["hazard"] and not failed["is_atomic"] else None


def _exclusive() -> AbstractContextManager[object]:
    return migration_lock(replication_of(connections[main_alias()]), on_wait=lambda holder: None)


def _aliases(job: CutoverJob) -> list[str]:
    # The release that reverses migrations may have databases that the raftnodes no longer serve.
    return [alias for alias in backed_up_aliases() if alias in job["aliases"]]


def _run(
    job: CutoverJob,
    commands: Sequence[Sequence[str]],
    on_retired: Callable[[], object] | None = None,
) -> None:
    result: CutoverResult = records.read_result(job["id"]) or {"fit": None, "restore_points": {}}
    if result["fit"] is not None:
        raise OperationAborted(
            "Another machine has ended the cutover, because it lost its connection to the deploy."
        )
    migrated = {step["alias"] for step in job["steps"]}
    for alias in _aliases(job):
        if alias in migrated and alias not in result["restore_points"]:
            # This stops the new code if the operator later restores the unmigrated data.
            records.retire([alias], [job["release"]], cutover=job["id"])
            result["restore_points"][alias] = record_restore_point(alias)
    records.write_result(job["id"], result)
    with _writing_as(job["id"]):
        records.retire(_aliases(job), job["retired"], cutover=job["id"])
        if on_retired:
            on_retired()
        for command in commands:
            call_command(*command)


@contextmanager
def _writing_as(release: str) -> Iterator[None]:
    os.environ[RELEASE_VARIABLE] = release
    try:
        yield
    finally:
        del os.environ[RELEASE_VARIABLE]


def _settle(job: CutoverJob) -> tuple[Fit, Step | None]:
    aliases = _aliases(job)
    records.retire(aliases, [job["id"]], cutover=job["id"])
    migrated = {step["alias"] for step in job["steps"]}
    applied = {alias: _applied_migrations(alias) for alias in migrated}

    def is_done(step: Step) -> bool:
        is_applied = applied[step["alias"]].issuperset(map(tuple, step["records"]))
        return is_applied != step["is_backward"]

    fit = choose_fit(job["steps"], is_done)
    if fit is Fit.NEW:
        records.reinstate(aliases, job["release"])
    elif fit is Fit.PREVIOUS:
        records.undo_retirements(aliases, job["id"])
    return fit, find_partial_step(job["steps"], is_done)


def _applied_migrations(alias: str) -> set[tuple[str, str]]:
    if alias in replicated_aliases():
        replication_of(connections[alias]).refresh()
    return set(MigrationRecorder(connections[alias]).applied_migrations())


def record_restore_point(alias: str) -> CutoverRestorePoint:
    """Return a log index if the archive covers the database, and otherwise make a backup.

    A backup is stored as an undo backup, so that `raftdjango restore --undo` can restore it.
    """
    index = replication_of(connections[alias]).refresh()
    if _is_archived(alias):
        return {"node": None, "source": f"--as-of={index}"}
    path = new_undo_backup(_directory(alias))
    back_up(database_path(alias), path, no_progress)
    return {"node": get_settings().node_id, "source": str(path)}


def prune_restore_points(alias: str) -> None:
    """Delete this machine's older undo backups of a database."""
    for path in sorted(undo_backups(_directory(alias)))[:-UNDO_BACKUPS_MAX]:
        durable.remove(path)


def _is_archived(alias: str) -> bool:
    archive = get_status(alias, timeout_s=STATUS_TIMEOUT_S).get("archive")
    if not archive or archive["error"] or archive["problem"] or has_failed_rehearsal(alias):
        return False
    return archive["complete_since"] is not None


def _directory(alias: str) -> Path:
    return get_settings().group_dir(group_of(alias))
