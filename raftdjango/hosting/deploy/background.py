"""Check the parts of a site whose failure no visitor would notice: backups and Celery."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import backups, releases, workers
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.releases import Installation, Release

BACKUP_SETTINGS = ("RAFTDJANGO['BACKUPS']", "RAFTDJANGO['ARCHIVE']")
TEST_ARGUMENTS = ["raftctl", "autobackup", "--test", "--skip-checks"]
POLL_INTERVAL_S = 0.25
TAKEOVER_TIMEOUT_S = 20
"""Much longer than the lease of a scheduler that has died."""

Statuses = dict[str, dict[str, str]]
"""The status texts of Celery's units, by node and unit."""


def check_backup_locations(
    machines: Sequence[Machine],
    release_by_node: Mapping[str, Release],
    installations: Mapping[str, Installation],
) -> None:
    """Raise `OperationAborted` unless the locations of backups and the archive accept a file."""

    def check(machine: Machine) -> None:
        locations = installations[machine.node]["layout"]["others"]
        has_bucket = False
        for setting in filter(locations.get, BACKUP_SETTINGS):
            if locations[setting].startswith("/"):
                machine.call(backups.check_accepts_file, setting, locations[setting])
            else:
                has_bucket = True
        # Testing a bucket requires starting Django, and all machines have the same settings for it.
        if has_bucket and machine is machines[0]:
            machine.call(releases.manage, release_by_node[machine.node], TEST_ARGUMENTS)

    on_each(machines, check)


def verify_celery(machines: Sequence[Machine]) -> None:
    """Raise `OperationAborted` unless all workers take tasks and a scheduler is active.

    A scheduler that started on standby has not yet shown that it can load the schedule. If all
    schedulers remain on standby, the active one runs elsewhere, for example on a skipped machine.
    """
    site = machines[0].site
    started_at = time.monotonic()
    while True:
        statuses = on_each(machines, lambda machine: machine.call(workers.get_statuses))
        elapsed_s = time.monotonic() - started_at
        if problems := _describe_problems(statuses):
            if elapsed_s > site.timeout_s:
                raise OperationAborted("\n".join(problems))
        elif not _are_all_on_standby(statuses, site.beat_unit) or elapsed_s > TAKEOVER_TIMEOUT_S:
            return
        time.sleep(POLL_INTERVAL_S)


def _are_all_on_standby(statuses: Statuses, beat_unit: str) -> bool:
    texts = [units[beat_unit] for units in statuses.values() if beat_unit in units]
    return bool(texts) and workers.ACTIVE not in texts


def _describe_problems(statuses: Statuses) -> list[str]:
    return [
        f"{node}: The release is running, but {unit} is not working ({problem.rstrip('.')}). To "
        f"find out why, run 'journalctl -u {unit}' on this machine."
        for node, units in statuses.items()
        for unit, status in units.items()
        if (problem := workers.problem_in(status))
    ]
