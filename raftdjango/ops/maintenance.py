"""The nightly maintenance operations, which the tasks in `celery/tasks.py` run."""

from __future__ import annotations

import logging
from pathlib import Path

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.ops.autobackup.daily import back_up_site, backups_of_other_series, local_series
from raftdjango.ops.autobackup.weekly import is_timer_rehearsing
from raftdjango.ops.repair.verify import begin_verify, compare_members
from raftdjango.ops.restore import rehearsal

logger = logging.getLogger("raftdjango.celery")

TIMEOUT_S = 30.0


def back_up(folder: str, keep: int) -> list[str]:
    """Back up each replicated database, check that the backup is restorable, and prune old backups.

    Return the paths of the new backups.
    """
    directory = Path(folder)
    series = local_series("task")
    if names := backups_of_other_series(directory, series):
        logger.warning(
            "%s contains daily backups without '%s' in their names, such as %s. This task will "
            "never delete them. If they are earlier backups of this site, move or delete them once "
            "you no longer need them.",
            directory,
            series,
            names[-1],
        )
    return back_up_site(directory, keep, asked_by="the nightly maintenance", series=series)


def rehearse(*, is_scheduled: bool = False) -> dict[str, int]:
    """Rehearse a restore from the archive, if one is configured.

    Return a mapping of each database alias to the log index that was restored. Skip a scheduled
    rehearsal if the backup timer has taken over.
    """
    if not get_settings().archive or (is_scheduled and is_timer_rehearsing()):
        return {}
    return rehearsal.rehearse_all()


def verify() -> tuple[dict[str, int], list[str]]:
    """Compare the members' databases. Return each comparison's log index, and the problems found.

    There are no problems if all databases are confirmed to be identical. On a replica, only start
    the comparison, because a replica can't request the members' results. A replica that has
    diverged takes itself out of service.
    """
    if is_replica(get_settings().data_dir):
        aliases = replicated_aliases()
        return {alias: begin_verify(alias, timeout_s=TIMEOUT_S) for alias in aliases}, []
    indexes: dict[str, int] = {}
    problems = []
    for alias in replicated_aliases():
        indexes[alias], comparisons = compare_members(alias, timeout_s=TIMEOUT_S)
        for node, diverged_tables, error in comparisons:
            if diverged_tables:
                problems.append(
                    f"The database {alias!r} has diverged on node {node} in these tables: "
                    f"{', '.join(diverged_tables)}."
                )
            elif error:
                # Text from the OS might lack a final period.
                problems.append(
                    f"The database {alias!r} could not be compared on node {node}: "
                    f"{error.removesuffix('.')}."
                )
    return indexes, problems
