"""The steps that an import and a restore share: locking, deploying, pausing and resuming the site.

If the code does not fit the restored data, the missing migrations are applied by a cutover to the
installed release, under the restore's locks. Nothing is ever reversed or rolled back without a
separate command.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftdjango.hosting.deploy import cutover, environment, migration_plan, preflight, strategy
from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.deployment import deploy
from raftdjango.hosting.deploy.live_data import DataChanges
from raftdjango.hosting.deploy.remote import (
    inspection,
    installed,
    project_process,
    releases,
    resuming,
    visitors,
)
from raftdjango.hosting.deploy.remote.releases import RETRY_ADVICE
from raftdjango.hosting.deploy.remote.resuming import Outcome
from raftdjango.hosting.over_ssh.operating import SiteServices, node_names
from raftdjango.hosting.over_ssh.relay import run_raftctl
from raftdjango.hosting.over_ssh.saved_secrets import offer_to_save_secrets
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.restore.pauses import COMMITTING_EVENT, CONFIRMED_EVENT
from raftdjango.ops.restore.request import VERSION_MISMATCH
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.migration_plan import MigrationPlan
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.hosting.over_ssh.relay import EventHandlers
    from raftdjango.hosting.over_ssh.session import Session
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.request import RestoreRequest


CATCH_UP_WAIT_S = 120
MIGRATION_QUESTION = (
    "Apply these migrations now, and start the site? Otherwise, it stays in maintenance, so that "
    "you can roll back or deploy a fix."
)
DROPS_NOT_CONFIRMED = (
    "Nothing was migrated, because these migrations would drop restored data. To allow that "
    "without a question, add --drop-data to the deploy below, or to a future restore."
)


@contextmanager
def locked_machines(session: Session, request: DeployRequest) -> Iterator[list[Machine]]:
    """Yield the machines under the deploy lock, except for new machines that have no Python."""
    config = session.config
    nodes = [node for node in config.nodes if node not in request.skipped_nodes]
    _check_nodes(session, nodes, request.skipped_nodes)
    with ExitStack() as cleanup:
        machines = preflight.connect(
            config, nodes, session.console, cleanup, trust_new_hosts=request.trust_new_hosts
        )
        has_python = on_each(machines, lambda machine: machine.check_system())
        machines = [machine for machine in machines if has_python[machine.node]]
        states = preflight.lock_and_survey(config, machines)
        for machine in machines:
            variables = preflight.read_environment(machine, states[machine.node])
            session.console.hide(environment.secret_values(variables))
            session.variables[machine.node] = variables
        yield machines


def has_started(machines: list[Machine]) -> bool:
    """Return whether the site has ever had a web server."""
    states = on_each(machines, lambda machine: machine.call(inspection.get_availability))
    return any(state["has_web_server"] for state in states.values())


def _check_nodes(session: Session, nodes: list[str], skipped_nodes: Sequence[str]) -> None:
    if unknown := set(skipped_nodes) - set(session.config.nodes):
        raise UsageError(
            f"--skip names {min(unknown)}, which is not in NODES. Choose from: "
            f"{', '.join(session.config.nodes)}."
        )
    if set(nodes).isdisjoint(session.nodes):
        raise UsageError("--skip leaves no machine on which the restore could run.")
    if skipped_nodes:
        session.console.warn(
            f"This command will not stop the site on {', '.join(skipped_nodes)}. That is safe "
            "for a machine that stays turned off until the site has resumed. It will get the "
            "restored data when it returns."
        )


def selected(session: Session, machines: list[Machine]) -> list[Machine]:
    """Return the machines that `--node` allows the restore to run on."""
    return [machine for machine in machines if machine.node in session.nodes]


def check_copies_no_variables(request: DeployRequest) -> None:
    """Reject the options that apply only to a site that has not started."""
    if request.copied_variables or request.env_file:
        raise UsageError(
            "Nothing was changed. --env and --env-file are for empty machines, but the site has "
            "already been started on these machines. Check the addresses in your settings. To "
            "replace this site's data, remove those options. To change its variables, pass them to "
            f"'{COMPUTER.command('deploy')}'."
        )


def start_with_data(
    session: Session,
    request: DeployRequest,
    dialog: Dialog,
    load: Callable[[Machine], object],
    *,
    command_name: str,
) -> object:
    """Start a new site's raftnodes, call `load`, and complete the deploy. Return `load`'s value."""
    try:
        deploy(replace(request, raftnodes_only=True), dialog)
        with locked_machines(session, request) as machines:
            if has_started(machines):
                raise OperationAborted("Another deploy has started the site meanwhile.")
            result = load(selected(session, machines)[0])
    except (OperationAborted, UsageError) as error:
        error_class = UsageError if isinstance(error, UsageError) else OperationAborted
        reason = str(error).replace(RETRY_ADVICE, "Fix the cause.")
        raise error_class(
            f"{reason}\nThe site does not have your data yet, so continue by repeating the "
            f"{command_name}. '{COMPUTER.command('deploy')}' would start the site without your "
            "data."
        ) from None
    try:
        request = replace(request, is_checkout_confirmed=True)
        deploy(request, dialog, on_started=offer_to_save_secrets)
    except OperationAborted as error:
        raise OperationAborted(
            f"{error}\nThe site has your data, so continue with '{COMPUTER.command('deploy')}' "
            f"instead of repeating the {command_name}."
        ) from None
    return result


def send(
    session: Session,
    machine: Machine,
    restore: RestoreRequest,
    dialog: Dialog,
    events: EventHandlers | None = None,
) -> dict[str, Any]:
    """Have a machine carry out a request, and return its report."""
    # The machine checks that it has this database.
    words = ["restore", f"--request={restore.to_json()}", f"--database={restore.alias}"]
    result = run_raftctl(session, machine, words, dialog, events=events)
    if "unrecognized arguments: --request" in result.error:
        raise UsageError(f"{machine.node}: {VERSION_MISMATCH}")
    result.check()
    return dict(result.report or {})


def restore_before_deploy(
    session: Session, machine: Machine, restore: RestoreRequest, dialog: Dialog
) -> object:
    """Restore a site that has only its raftnodes, and return the result for `--json`."""
    return send(session, machine, replace(restore, is_before_start=True), dialog).get("result")


def restore_running_site(
    session: Session,
    machines: list[Machine],
    chosen: Machine,
    restore: RestoreRequest,
    dialog: Dialog,
    *,
    request: DeployRequest,
    precedes_rollback: bool = False,
) -> object:
    """Restore a site. The workers pause after the confirmation, and the web servers pause later.

    Return the result for `--json`. With `precedes_rollback`, it is no error that the installed code
    does not fit the data. The site then stays in maintenance.
    """
    restore = replace(restore, retires_unfit_release=True)
    console = session.console
    cutover.end_interrupted(machines, console, is_required=True)
    site = PausedSite(SiteServices(machines, console))
    events: EventHandlers = {
        CONFIRMED_EVENT: lambda _: site.services.pause_workers(),
        COMMITTING_EVENT: site.hold,
    }
    try:
        report = send(session, chosen, restore, dialog, events)
    except (OperationAborted, UsageError) as error:
        if advice := site.end_after_failure(chosen):
            raise OperationAborted(f"{error}\n{advice}") from None
        raise
    warning = report["release_warning"]
    try:
        with dialog.working("Restarting the site's processes"):
            site.end_after_success(warning)
        if precedes_rollback:
            return None
        if site.machines_with(Outcome.UNFIT):
            _make_code_fit(session, site, request)
        elif warning:
            raise OperationAborted(warning)
    except OperationAborted as error:
        raise OperationAborted(
            f"The data has been restored, so don't repeat this command.\n{error}"
        ) from None
    console.say("The site has been restored.")
    return report.get("result")


class PausedSite:
    """The site during a restore. `remote/resuming.py` has each machine's part."""

    def __init__(self, services: SiteServices) -> None:
        self.services = services
        self.stopped: list[Machine] = []
        """The machines that have recorded the restore although the operator has stopped them."""
        self._held: list[Machine] = []
        """The machines that have recorded the restore."""
        self._versions: dict[str, int] | None = None
        """The schema version of each database, once the restore may have changed them."""
        self._outcomes: dict[Machine, Outcome] = {}

    def hold(self, versions: dict[str, int]) -> None:
        """Stop the web servers too, and keep everything stopped until the outcome is known."""

        def begin(machine: Machine) -> None:
            if machine.call(resuming.begin, self.services.paused_workers[machine.node]):
                self._held.append(machine)
                if machine.call(visitors.is_stopped):
                    self.stopped.append(machine)

        on_each(self.services.machines, begin)
        with self.services.while_visitors_wait():
            on_each(self._held, lambda machine: machine.call(resuming.hold, versions))
        self._versions = versions

    def machines_with(self, outcome: Outcome) -> list[Machine]:
        """Return the machines that have found an outcome."""
        return [item for item in self.services.machines if self._outcomes.get(item) == outcome]

    def end_after_success(self, warning: str | None) -> None:
        """Resume each machine as soon as it has the restored data, provided that its code fits."""
        status = COMPUTER.instruction("status")
        try:
            self._end(CATCH_UP_WAIT_S, may_continue=True, warning=warning)
            resumed = self.machines_with(Outcome.RESTORED)
            on_each(resumed, self.services.resume_machine)
        except OperationAborted as error:
            raise OperationAborted(f"{error}\nFix the cause, and then {status}.") from None
        finally:
            self.services.report_hold()
        for machine in self.machines_with(Outcome.INCOMPLETE):
            machine.say(
                "This machine has not confirmed that it has all of the restored data. It stays in "
                f"maintenance until it has that data, and its code fits. To check, {status}."
            )
        for machine in self.services.machines:
            if machine not in self._held:
                machine.say(
                    "The site was not running on this machine, so the restore has not started it. "
                    f"For the next step, {status}."
                )
        if set(self.stopped).intersection(resumed):
            nodes = ", ".join(sorted(machine.node for machine in self.stopped))
            self.services.console.say(
                f"The services on {nodes} stay stopped. To start them, "
                f"{COMPUTER.instruction('start')}."
            )

    def end_after_failure(self, chosen: Machine) -> str | None:
        """Resume the site if that is safe. Return what the operator needs to know."""
        outcome = Outcome.UNCHANGED
        if self._versions is not None:
            try:
                outcome = chosen.call(resuming.find_outcome, self._versions)
            except OperationAborted:
                return (
                    f"The restore may be continuing on {chosen.node}. The site will resume unless "
                    "it remains partly restored, or its code does not fit the data. To find out, "
                    f"run: {COMPUTER.command('status')}"
                )
        # If the chosen machine's raftnode has failed, its last entry may still be committed.
        wait_s = 0 if outcome == Outcome.UNCHANGED else resuming.START_TIMEOUT_S
        with suppress(OperationAborted):
            self._end(wait_s, may_continue=False)
        self.services.resume()
        return _describe_failure({outcome, *self._outcomes.values()})

    def _end(self, wait_s: int, *, may_continue: bool, warning: str | None = None) -> None:
        def end(machine: Machine) -> None:
            self._outcomes[machine] = machine.call(
                resuming.end, wait_s, may_continue=may_continue, warning=warning
            )

        on_each(self._held, end)


def _describe_failure(outcomes: set[Outcome]) -> str | None:
    if Outcome.UNFIT in outcomes:
        return (
            "Despite this error, all databases have been restored. The site stays in maintenance, "
            f"because its code does not fit them. For the next step, run: "
            f"{COMPUTER.command('status')}"
        )
    if Outcome.RESTORED in outcomes:
        return "Despite this error, all databases have been restored."
    if Outcome.UNCHANGED in outcomes:
        return None
    return (
        "The site may be partly restored, so visitors get the maintenance page, and the workers "
        "and jobs remain stopped. The site will resume when you complete or undo the restore. To "
        "complete it, fix the cause and run the command again. If you gave a relative time, use "
        "the exact time from the preview. Keep the undo command above, because undoing a second "
        "attempt would only return to the partly restored site. To start the site with its "
        f"current data instead, run: {COMPUTER.command('deploy')}"
    )


# -- Code that does not fit the restored data ------------------------------------------------------


def _make_code_fit(session: Session, site: PausedSite, request: DeployRequest) -> None:
    held = site.machines_with(Outcome.UNFIT)
    session.console.say("The installed release does not fit the restored data.")
    # A machine that has resumed runs another release, so only a deploy may migrate.
    # Migrating would also start a stopped machine.
    may_migrate = not (site.machines_with(Outcome.RESTORED) or site.stopped)
    if not (may_migrate and _migrate_if_agreed(session, held, request)):
        included = {machine.node for machine in site.services.machines}
        skipped = [node for node in session.config.nodes if node not in included]
        raise OperationAborted(
            f"The site stays in maintenance on {node_names(held)}, and "
            "its workers and jobs remain stopped there.\n"
            f"{_describe_choices(session, held[0], skipped)}"
        )


def _migrate_if_agreed(session: Session, machines: list[Machine], request: DeployRequest) -> bool:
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
        session.console.confirm(MIGRATION_QUESTION)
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


def _describe_choices(session: Session, machine: Machine, skipped_nodes: list[str]) -> str:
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
