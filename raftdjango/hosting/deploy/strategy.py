"""Decide from the migration plan whether a deploy rolls through the machines or cuts over."""

from __future__ import annotations

from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import cutover
from raftdjango.integration.migration_analysis.reports import abbreviate
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.times import format_time
from raftdjango.utils.advice import COMPUTER
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.migration_plan import MigrationPlan
    from raftdjango.hosting.deploy.remote.cutover import RestorePoint
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.integration.migration_analysis.reports import Step

_KEEP_ADVICE = "If you are sure that the code works with them, add --keep-migrations."
_ROLLING_ADVICE = "If you are sure that the running code works with them, add --rolling."


class RestoreChosen(Exception):
    """Ends a rollback before it has changed the site, so that the data can be restored first."""

    def __init__(self, release_id: str, point: RestorePoint) -> None:
        super().__init__()
        self.release_id = release_id
        self.point = point


def needs_cutover(
    plan: MigrationPlan, request: DeployRequest, states: Mapping[str, MachineState]
) -> bool:
    """Return whether the running code must stop before the databases are migrated."""
    # A site that is down has no visitors to protect, so all machines can start at once.
    if _has_backward_steps(plan) or _is_down(states):
        return True
    has_old_code = any(state["has_web_server"] for state in states.values())
    return has_old_code and not request.rolling and any(step["hazard"] for step in plan.steps)


def _is_down(states: Mapping[str, MachineState]) -> bool:
    is_serving = any(state["is_serving"] for state in states.values())
    return not is_serving and any(state["is_in_maintenance"] for state in states.values())


def show(plan: MigrationPlan, console: Console, *, is_cutover: bool) -> None:
    """List the migrations, and say how they are deployed."""
    for warning in plan.warnings:
        console.warn(warning)
    if is_cutover:
        how = "Plan: a cutover. Requests wait during the migrations, and all machines then switch."
    elif plan.steps:
        how = "Plan: migrate, and then switch one machine at a time."
    else:
        how = "Plan: switch one machine at a time."
    console.say("\n".join([*plan.describe(), how]))


def find_restore_point(
    plan: MigrationPlan, request: DeployRequest, machines: Sequence[Machine]
) -> RestorePoint | None:
    """Return the last cutover's restore point, if a rollback can return to it."""
    in_the_way = _records_of(step for step in plan.steps if step["is_backward"])
    point = None
    if request.release and in_the_way:
        points = on_each(machines, lambda machine: machine.call(cutover.get_restore_point))
        point = max(filter(None, points.values()), key=itemgetter("time_ms"), default=None)
    if point and in_the_way <= _records_of(point["steps"]):
        return point
    if request.restore_data:
        reason = (
            "The last cutover has no restore point from before all of these migrations."
            if in_the_way
            else "No migration is in the way of this rollback, so there is no data to restore."
        )
        raise OperationAborted(
            f"{reason} The site was not changed. Omit --restore-data. To return to the data of "
            f"another time, see '{help_command('guides/restore')}'."
        )
    return None


def _records_of(steps: Iterable[Step]) -> set[tuple[str, ...]]:
    return {(step["alias"], *record) for step in steps for record in step["records"]}


def ask_about_reversal(
    plan: MigrationPlan, point: RestorePoint | None, request: DeployRequest, console: Console
) -> DeployRequest:
    """Return the request with the operator's choice, if there is a choice and someone to ask."""
    is_decided = request.reverse_migrations or request.rolling or request.restore_data
    choices = _list_choices(plan, point)
    if is_decided or not (_has_backward_steps(plan) and console.can_ask and len(choices) > 1):
        return request
    flag = console.choose(
        "The databases have migrations that this code does not have. What should happen to them?",
        choices,
    )
    return replace(
        request,
        reverse_migrations=flag == "--reverse-migrations",
        keep_migrations=flag == "--keep-migrations",
        restore_data=flag == "--restore-data",
    )


def _list_choices(plan: MigrationPlan, point: RestorePoint | None) -> dict[str, str]:
    choices = {}
    if not plan.reversal_problem:
        choices["--reverse-migrations"] = "Reverse them, and drop any data that is listed above."
    choices["--keep-migrations"] = "Keep them, although the code may fail."
    if point:
        choices["--restore-data"] = (
            f"Restore the data from before them, and discard {describe_loss(point)}."
        )
    return choices


def describe_loss(point: RestorePoint) -> str:
    """Return the writes that a return to the restore point would discard."""
    aliases = abbreviate(item.partition(":")[0] for item in point["undo"])
    return f"all writes since {format_time(point['time_ms'])} (databases: {aliases})"


def unconfirmed_drops(plan: MigrationPlan, request: DeployRequest) -> list[str]:
    """Return the data that forward migrations drop, if the operator has yet to agree to that."""
    if request.drop_data:
        return []
    labels = [label for step in plan.steps if not step["is_backward"] for label in step["drops"]]
    return list(dict.fromkeys(labels))


def confirm_drops(
    plan: MigrationPlan, request: DeployRequest, console: Console, *, is_cutover: bool
) -> None:
    """Raise `OperationAborted` unless the operator agrees to lose the data that the plan drops."""
    if drops := unconfirmed_drops(plan, request):
        note = (
            "A restore point is recorded first." if is_cutover else "No restore point is recorded."
        )
        console.require(f"Drop the data in {', '.join(drops)}? {note}", flag="--drop-data")


def check_may_reverse(
    plan: MigrationPlan, point: RestorePoint | None, request: DeployRequest
) -> None:
    """Raise `OperationAborted` if migrations would be reversed unasked, or cannot be reversed."""
    if not _has_backward_steps(plan):
        return
    situation = (
        "The databases have migrations that this code does not have and may not work with. The "
        "site was not changed."
    )
    alternatives = _KEEP_ADVICE
    if point:
        alternatives += (
            f" To restore the data from before them, and discard {describe_loss(point)}, add "
            "--restore-data."
        )
    if problem := plan.reversal_problem:
        if not request.release:
            alternatives += (
                f" '{COMPUTER.command('rollback')}' can restore the data from before the last "
                "cutover, which discards all later writes."
            )
        raise OperationAborted(
            f"{situation} {problem} Deploy code that has these migrations. {alternatives}"
        )
    if not request.reverse_migrations:
        raise OperationAborted(
            f"{situation} To reverse them, which drops any data that is listed above, add "
            f"--reverse-migrations. {alternatives}"
        )


def _has_backward_steps(plan: MigrationPlan) -> bool:
    return any(step["is_backward"] for step in plan.steps)


def check_can_cut_over(
    plan: MigrationPlan,
    config: Config,
    request: DeployRequest,
    machines: Sequence[Machine],
    states: Mapping[str, MachineState],
) -> None:
    """Raise `OperationAborted` if a cutover would fail visitors, or leave old code running."""
    _check_can_hold(config, request, [item for item in machines if states[item.node]["is_serving"]])
    if _is_down(states) and not request.keep_migrations:
        _check_completes_partial_step(plan, machines)


def _check_completes_partial_step(plan: MigrationPlan, machines: Sequence[Machine]) -> None:
    identify = itemgetter("alias", "app", "name", "is_backward")
    planned = set(map(identify, plan.steps))
    for step in on_each(machines, lambda item: item.call(cutover.get_partial_step)).values():
        if step and identify(step) not in planned:
            raise OperationAborted(
                f"The non-atomic migration {step['app']}.{step['name']} failed, and may have "
                f"changed some of the data in {step['alias']}. This deploy would neither complete "
                "nor undo those changes, so the site was not started. Unless they are harmless, "
                f"restore the data with the command that '{COMPUTER.command('status')}' shows. "
                "Then add --keep-migrations."
            )


def _check_can_hold(config: Config, request: DeployRequest, machines: Sequence[Machine]) -> None:
    can_hold = on_each(machines, lambda machine: machine.call(cutover.can_hold))
    nodes = [node for node in can_hold if not (can_hold[node] and config.has_proxy)]
    if not nodes or request.allow_downtime:
        return
    if config.has_proxy:
        advice = "Deploy once without these migrations, which installs the proxy."
    else:
        advice = "To get the proxy, deploy once without DEPLOY['WEB'] and without these migrations."
    raise OperationAborted(
        f"These migrations need a cutover, but no proxy would hold the requests on "
        f"{', '.join(nodes)}. The site was not changed. {advice} {_ROLLING_ADVICE} To stop the "
        "site during the migrations instead, add --allow-downtime."
    )
