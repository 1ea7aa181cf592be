"""The state that `raftdjango run` publishes in its container, and the problems that it shows."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.formats.archive.timeline import local_time
from raftdjango.formats.wire.status import MemberState
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.summary import SILENT_STATES
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files import unsynced
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

RUN_DIR_VARIABLE = "RAFTDJANGO_RUN_DIR"
RESTORE_REPORT_S = 3600
"""An automatic restore counts as a problem for this long, so that it causes an alert."""


def run_directory() -> Path:
    """Return the directory for this container's own files. Another container may share the volume.

    `/dev/shm` is the only directory that is writable in every container.
    """
    default = f"/dev/shm/raftdjango-{deploy_settings().name}"  # noqa: S108
    return Path(os.environ.get(RUN_DIR_VARIABLE) or default)


class Phase(StrEnum):
    STARTING = "starting"
    SERVING = "serving"
    PAUSED = "paused"
    REFUSED = "refused"
    STOPPED = "stopped"


@dataclass(frozen=True)
class State:
    phase: Phase
    reason: str
    """Why the container serves no visitors, if the operator may have to act."""
    crashing: list[str]
    archive_problem: str
    restored_itself_at: float = 0.0
    restored_until_ms: int = 0
    """The time of the last write that the automatic restore has brought back, if that is known."""
    restore_omissions: str = ""
    """What the automatic restore has omitted because a base backup was missing."""
    reason_code: str = ""
    """The code of the problem that stands for `reason`."""
    is_unconfirmed: bool = False

    @classmethod
    def read(cls) -> State | None:
        """Return None if `raftdjango run` is not running in this container."""
        with suppress(FileNotFoundError):
            values = json.loads((run_directory() / "state.json").read_bytes())
            return cls(**values | {"phase": Phase(values["phase"])})
        return None

    def write(self) -> None:
        with suppress(OSError):  # A full directory must not stop the site.
            unsynced.write(run_directory() / "state.json", json.dumps(vars(self)).encode())


def is_out_of_service() -> bool:
    """Return whether this is a container that serves no visitors, such as a waiting preview."""
    state = State.read() if deploy_settings().container else None
    return state is not None and state.phase is not Phase.SERVING


def check_volume_is_current() -> None:
    """Raise `OperationAborted` if a backup of this container's volume would displace newer ones."""
    state = State.read() if deploy_settings().container else None
    if state and state.reason_code == ProblemKind.OUTDATED_VOLUME.code:
        raise OperationAborted(
            f"No backup was made, because this container's volume is outdated. {state.reason}"
        )


def check_container(site: SiteView) -> Findings:
    """Return what keeps this container from serving visitors, running a process or archiving."""
    if not deploy_settings().container:
        return []
    if (state := State.read()) is None:
        return None
    node = get_settings().node_id
    problems = []
    if state.reason:
        # The reason may end with a command, to which no period must be added.
        problem = Problem.create(
            ProblemKind[state.reason_code.upper() or "WAITING_CONTAINER"], machine=node
        )
        if state.phase is Phase.REFUSED:
            problem = replace(problem, text=f"{problem.text}{_describe_vote(site, node)}")
        problems.append(replace(problem, next_step=state.reason))
    if state.archive_problem:
        problems.append(Problem.create(ProblemKind.UNCLAIMED_ARCHIVE, state.archive_problem))
    if state.is_unconfirmed:
        problems.append(Problem.create(ProblemKind.UNCONFIRMED_VOLUME, machine=node))
    for name in state.crashing:
        problem = Problem.create(
            ProblemKind.STOPPED_UNIT, f"{name} on {node} keeps crashing.", machine=node
        )
        advice = "Find the error in the container's log. The process restarts by itself."
        problems.append(replace(problem, next_step=advice, subject=name))
    return problems


def _describe_vote(site: SiteView, node: str) -> str:
    """Say whether a rollout, which is the remedy for most refusals, would cost the majority."""
    states = {machine.row["id"]: machine.row["state"] for machine in site.machines}
    if states.pop(node, None) != MemberState.UP or not states:
        return ""
    if down := [name for name, state in states.items() if state in SILENT_STATES]:
        return f" Its node still votes, so don't stop this container while {down[0]} is down."
    return " Its node still votes, and no other node is down, so a rolling update is safe."


def check_restore(site: SiteView) -> Findings:
    """Report an automatic restore. Every container knows of it, but one email is enough."""
    state = State.read() if deploy_settings().container else None
    if state is None or wall_time() - state.restored_itself_at >= RESTORE_REPORT_S:
        return []
    detail = "Its latest writes may be missing."  # Release 0.8 has recorded no time.
    if state.restored_until_ms:
        detail = f"Any writes after {local_time(state.restored_until_ms)} are missing."
    problem = Problem.create(
        ProblemKind.AUTOMATIC_RESTORE, f"{detail} {state.restore_omissions}".strip()
    )
    return [replace(problem, subject=str(state.restored_itself_at))]
