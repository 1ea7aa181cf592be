"""The commands that stop a container's services: `stop`, `start`, `restart` and the repairs.

`control.py` does the work. This module decides what to ask, and when the services start again.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.hosting.container import linger
from raftdjango.hosting.container.control import Control, is_idle
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.overview import get_command_overview, probe_peers
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import CONTAINER, HERE

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftdjango.ops.dialog import Dialog

STOPPING = "Stopping the services"
STARTING = "Starting the services"


def stop(dialog: Dialog) -> None:
    """Stop this container's services until they are started or the container restarts."""
    control = _confirm_stop("stop", dialog)
    with dialog.working(STOPPING), control.holding():
        control.keep_stopped()
    dialog.say(_advise_start())


def start(dialog: Dialog) -> None:
    """Start this container's services, and wait until they work."""
    control = _require_control("start")
    with dialog.working(STARTING):
        reason = control.start()
    if reason:
        raise OperationAborted(_describe_refusal(reason))
    dialog.say("The services are running.")


def restart(dialog: Dialog) -> None:
    """Stop and start this container's services."""
    control = _confirm_stop("restart", dialog)
    with dialog.working(STOPPING), control.holding():
        pass
    start(dialog)


def _confirm_stop(action: str, dialog: Dialog) -> Control:
    control = _require_control(action)
    if not control.is_stop_requested and (outage := _describe_outage()):
        dialog.confirm(f"{outage} {action.capitalize()} its services?")
    return control


def _require_control(action: str) -> Control:
    control = _find_control()
    if control is None:
        raise UsageError(
            "Nothing was changed, because only a container in which 'raftdjango run' is running "
            f"can {action} its own services. For a deployed site, run this command on your "
            "computer, without --local."
        )
    return control


@contextmanager
def stopping_for(name: str, options: Mapping[str, Any], dialog: Dialog) -> Iterator[None]:
    """Keep this container's services stopped during a command that changes the node's files."""
    control = _find_control()
    if control is None:
        yield
        return
    _confirm_repair(control, name, options, dialog)
    dialog.manages_services = True
    with control.holding():
        yield
        if _must_stay_stopped(name, options):
            control.keep_stopped()
        elif name == "recover" and not options["dry_run"] and not is_idle():
            control.withdraw_stop()  # The other nodes need this one in order to join.
    if control.is_stopped_by_operator:
        dialog.say(_advise_start())
        return
    with dialog.working(STARTING):
        reason = control.wait_until_serving()
    dialog.say(_describe_refusal(reason) if reason else "The services are running again.")


def _find_control() -> Control | None:
    return Control() if deploy_settings().container and Control().has_supervisor else None


def _confirm_repair(
    control: Control, name: str, options: Mapping[str, Any], dialog: Dialog
) -> None:
    if control.is_stop_requested:
        return
    if name == "recover" and all(_is_ready(alias, options) for alias in replicated_aliases()):
        raise OperationAborted(
            "Nothing was changed, because this node is part of a cluster that accepts writes, so "
            f"there is nothing to recover. For details, {CONTAINER.instruction('status')}."
        )
    question = f"Stop this container's services in order to run {name}?"
    dialog.confirm(" ".join(filter(None, [_describe_outage(), question])))
    dialog.say(f"{STOPPING}. Running tasks and requests finish first.")


def _is_ready(alias: str, options: Mapping[str, Any]) -> bool:
    overview = get_command_overview(alias, timeout_s=options["timeout"], query_peers=False)
    return overview.status.get("ready", False)


def _describe_outage() -> str | None:
    if len(get_settings().nodes) == 1:
        return "This is the site's only container, so the site will be unavailable."
    if linger.is_this_node_needed(linger.causes_outage):
        return "The majority needs this node, so the site will accept no writes."
    return None


def _must_stay_stopped(name: str, options: Mapping[str, Any]) -> bool:
    """Return whether a repair that has succeeded leaves the operator with another step.

    Without its files and a working cluster, a node could start a new site or restore the archive.
    """
    if name == "set-aside":
        peers = (probe_peers(alias).values() for alias in replicated_aliases())
        return not all(any(peer.id and peer.has_leader for peer in group) for group in peers)
    return name == "clone" or (options.get("skip_missing", False) and not options["dry_run"])


def _advise_start() -> str:
    return f"The services are stopped. To start them, {CONTAINER.instruction('start', node=HERE)}."


def _describe_refusal(reason: str) -> str:
    return f"The services have been started, but this container serves no visitors. {reason}"
