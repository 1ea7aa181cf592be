"""Start a restored site whose code does not fit its data, or say which commands start it.

Missing migrations are applied by a cutover to the installed release, under the restore's locks.
Nothing is ever reversed or rolled back without a separate command.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import cutover, migration_plan, strategy
from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.live_data import DataChanges
from raftdjango.hosting.deploy.remote import inspection, installed, project_process, releases
from raftdjango.messages.advice import COMPUTER
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.migration_plan import MigrationPlan
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.hosting.raftsite.session import Session

QUESTION = (
    "Apply these migrations now, and start the site? Otherwise, it stays in maintenance, so that "
    "you can roll back or deploy a fix."
)
DROPS_NOT_CONFIRMED = (
    "Nothing was migrated, because these migrations would drop restored data. To allow that "
    "without a question, add --drop-data to the deploy below, or to a future restore."
)


def migrate_if_agreed(session: Session, machines: list[Machine], request: DeployRequest) -> bool:
    """Apply the missing migrations and start the machines. Return False if that was not tried."""
    release_id, *others = {*on_each(machines, lambda it: it.call(installed.web_release)).values()}
    if others or release_id is None:
        return False
    plan = _make_plan(session, machines[0], release_id)
    if plan is None or not plan.steps or any(step["is_backward"] for step in plan.steps):
        return False
    for warning in plan.warnings:
        session.console.warn(warning)
    session.console.say("\n".join(plan.describe()))
    try:
        session.console.confirm(QUESTION)
    except OperationAborted:
        return False
    try:
        strategy.confirm_drops(plan, request, session.console, is_cutover=True)
    except OperationAborted:
        session.console.warn(DROPS_NOT_CONFIRMED)
        return False
    _cut_over(session, machines, release_id, plan)
    return True


def _cut_over(
    session: Session, machines: list[Machine], release_id: str, plan: MigrationPlan
) -> None:
    config = session.config
    builds = on_each(machines, lambda machine: machine.call(releases.find_build, release_id))
    cutover.Cutover(
        job=cutover.make_job(machines, release_id, plan, cutover.migrate_commands(config)),
        console=session.console,
        machines=machines,
        migrating_machine=machines[0],
        release_by_node={node: build["release"] for node, build in builds.items() if build},
        changes={machine.node: DataChanges() for machine in machines},
        hold_s=config.hold_s,
        finish_s=config.finish_s,
    ).run()


def _make_plan(session: Session, machine: Machine, release_id: str) -> MigrationPlan | None:
    """Return None after an error, which the advised deploy or rollback would report."""
    with suppress(OperationAborted), session.console.working("Planning the migrations"):
        plan = migration_plan.make_plan(machine, session.config, release_id)
        machine.call(project_process.end_process)
        return plan
    return None


def describe_choices(session: Session, machine: Machine, skipped_nodes: list[str]) -> str:
    """Return the commands that end the maintenance."""
    skip = [f"--skip={node}" for node in skipped_nodes]
    if release_id := _find_fitting_release(session, machine):
        command = COMPUTER.command("rollback", release_id, *skip)
        alternative = f"To start the release that fits the data, run: {command}"
    else:
        alternative = (
            "No other retained release fits the data. To start the site without changing the "
            "data, check out a commit that has the data's migrations before you deploy."
        )
    command = COMPUTER.command("deploy", *skip)
    return f"To migrate the data for the code in your checkout, run: {command}\n{alternative}"


def _find_fitting_release(session: Session, machine: Machine) -> str | None:
    with suppress(OperationAborted):
        installed_id = machine.call(installed.web_release)
        for release_id in machine.call(inspection.list_releases):
            plan = None if release_id == installed_id else _make_plan(session, machine, release_id)
            if plan and not plan.steps:
                return release_id
    return None
