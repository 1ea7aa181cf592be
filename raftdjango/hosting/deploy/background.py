"""Check that Celery works, because no visitor would notice its failure."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import workers
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.hosting.deploy.machine import Machine

POLL_INTERVAL_S = 0.25
TAKEOVER_TIMEOUT_S = 20
"""Much longer than the lease of a scheduler that has died."""

Statuses = dict[str, dict[str, str]]
"""The status texts of Celery's units, by node and unit."""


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
        f"find out why, {COMPUTER.instruction('logs', node=node)}."
        for node, units in statuses.items()
        for unit, status in units.items()
        if (problem := workers.problem_in(status))
    ]
