"""The ways to keep the site's processes from running while a restore replaces the databases.

    | setup      | class           | who stops and resumes the processes                       |
    |------------|-----------------|-----------------------------------------------------------|
    | servers    | `AgentPause`    | the agent on each machine (`hosting/over_ssh/`)           |
    | containers | `LeasePause`    | each container (`hosting/container/restoring.py`)         |
    | other      | `OperatorPause` | the operator                                              |

The agents and the containers don't rely on `resume()`, because the restore may be killed. They
ask their own databases whether it has replaced all of them or none (see `outcome.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Protocol

from raftdjango.conf import get_settings, main_alias
from raftdjango.ops.health.status import get_status
from raftdjango.ops.restore import outcome
from raftdjango.utils.advice import SERVER, is_deployed_machine

if TYPE_CHECKING:
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.plan import ReplacementPlan

CONFIRMED_EVENT = "restore_confirmed"
"""The workers must stop now."""
COMMITTING_EVENT = "restore_committing"
"""The web servers must stop now. The event's data is the argument for `await-restore`."""


class Pause(Protocol):
    """A way to pause the site. An exception from any method but `resume()` cancels the restore."""

    is_automatic: ClassVar[bool]
    """Whether this class stops the processes on the machines in `NODES` itself."""

    def stop_workers(self, plan: ReplacementPlan) -> None:
        """Return when no worker or job is running. The plan's files may still be edited."""

    def stop_web_servers(self, plan: ReplacementPlan) -> None:
        """Return when no request is running. The first database is replaced right afterward."""

    def resume(self, plan: ReplacementPlan, *, has_succeeded: bool) -> None:
        """End the pause, unless the site may be partly restored. This is called in any case."""


class AgentPause:
    """Asks the operator's computer, which is connected to the agent on each machine."""

    is_automatic: ClassVar[bool] = True

    def __init__(self, dialog: Dialog) -> None:
        self._dialog = dialog

    def stop_workers(self, plan: ReplacementPlan) -> None:
        self._dialog.notify(CONFIRMED_EVENT)

    def stop_web_servers(self, plan: ReplacementPlan) -> None:
        self._dialog.notify(COMMITTING_EVENT, read_versions(plan))

    def resume(self, plan: ReplacementPlan, *, has_succeeded: bool) -> None:
        """Do nothing, because the agents end the pause when this process has exited."""


class OperatorPause:
    """Leaves the processes to the operator, who has confirmed that they are stopped."""

    is_automatic: ClassVar[bool] = False

    def __init__(self, dialog: Dialog) -> None:
        self._dialog = dialog
        self._may_have_committed = False

    def stop_workers(self, plan: ReplacementPlan) -> None:
        pass

    def stop_web_servers(self, plan: ReplacementPlan) -> None:
        self._may_have_committed = True

    def resume(self, plan: ReplacementPlan, *, has_succeeded: bool) -> None:
        if has_succeeded:
            if warning := plan.findings.release_warning:
                self._dialog.say(warning)
        elif self._may_have_committed:
            self._dialog.warn(
                "The restore has not ended normally. Unless the error says that all databases or "
                "none were restored, keep the web servers, workers and jobs stopped until you have "
                "repeated or undone the restore."
            )


def read_versions(plan: ReplacementPlan) -> dict[str, int]:
    """Return the schema versions from which another process can tell the restore's outcome."""
    return outcome.read_versions([item.alias for item in plan.databases], plan.timeout_s)


def describe_unpaused(pause: Pause, timeout_s: float) -> str | None:
    """Return what the operator has to stop, or None if the pause covers every writer."""
    if not pause.is_automatic:
        text = (
            "This command cannot stop the site. Stop the web servers, workers and jobs on all "
            "machines, but not the raftnodes, and start them again afterward."
        )
        if is_deployed_machine():
            text += f" To pause the site automatically, {SERVER.instruction('restore', 'TIME')}."
        return text
    status = get_status(main_alias(), timeout_s=timeout_s)
    others = sorted({member["id"] for member in status["members"]} - set(get_settings().nodes))
    if "replicas" in status and status["replicas"]["count"]:
        others.append("the replicas")
    if not others:
        return None
    return (
        f"This command cannot stop the site on {', '.join(others)}. Stop the web servers and "
        "workers there, and start them again afterward."
    )
