"""Put a release that every machine has built into service, without interrupting the site.

1. Start the raftnodes that are not running (see `joining.py`).
2. If there are migrations, switch the raftnodes. Then migrate once, while the previous code keeps
   serving. If that code would fail on the new schema, cut over instead (see `cutover.py`).
3. Try a page, and then switch one machine at a time (see `switching.py`). Machines that serve no
   visitors come first, because that costs nothing and makes it safer to restart the others.
4. Obtain missing certificates. Every proxy now knows all machines, and can pass challenges on.

A database works only while a majority of the raftnodes serves it. So if a release adds a database,
the raftnodes are switched before step 2. If it removes a database, the raftnodes are switched only
after the application processes of all machines.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import cluster, cutover, migration_plan, strategy, switching
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import (
    acme,
    activation,
    analysis,
    cutover_command,
    databases,
    probes,
    project_process,
    proxy,
    releases,
    static,
    trial,
    workers,
)
from raftdjango.hosting.deploy.rollout_context import OUTAGE_ADVICE, RolloutContext, wait_until
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.survey import MachineState

NEW_DATABASE_TIMEOUT_S = 60
ARCHIVE_SCAN_TIMEOUT_S = 120
"""The time that a new cluster gets to notice that its archive has the data of an earlier site."""

POLL_INTERVAL_S = 0.25
TAKEOVER_TIMEOUT_S = 20
"""Much longer than the lease of a scheduler that has died."""

Statuses = dict[str, dict[str, str]]
"""The status texts of Celery's units, by node and unit."""


def check_has_safe_order(changes: Collection[DataChanges], skipped_nodes: Sequence[str]) -> None:
    """Raise `OperationAborted` if a database would be removed while some code still uses it."""
    added = sorted({alias for change in changes for alias in change.added})
    removed = sorted({alias for change in changes for alias in change.removed})
    if added and removed:
        raise OperationAborted(
            f"This release adds {', '.join(added)} to DATABASES and removes {', '.join(removed)}, "
            "which cannot be done at once without an outage. The site was not changed. Keep "
            f"{', '.join(removed)} in DATABASES until the next deploy."
        )
    if removed and skipped_nodes:
        raise OperationAborted(
            "This release removes a database that the skipped machines still use. The site was not "
            f"changed. Keep {', '.join(removed)} in DATABASES until you can deploy without --skip."
        )


def _seniority(state: MachineState) -> tuple[bool, bool]:
    return state["is_serving"], state["has_web_server"]


@dataclass
class Rollout(RolloutContext):
    """The steps of a deploy that affect the running site."""

    _plan: migration_plan.MigrationPlan = field(init=False)
    _migrating_machine: Machine = field(init=False)
    _is_cutover: bool = field(init=False)

    # -- New databases -----------------------------------------------------------------------------

    def add_databases(self) -> None:
        """Start the release's new databases, while the previous code keeps serving."""
        machines = [machine for machine in self.machines if self.changes[machine.node].added]
        if not machines:
            return
        aliases = ", ".join(self.changes[machines[0].node].added)
        self.console.say(f"Restarting the raftnodes first, to add these databases: {aliases}.")
        switching.switch_raftnodes(self, machines)
        on_each(self.machines, self._wait_for_databases)

    def _wait_for_databases(self, machine: Machine) -> None:
        release = self.release_by_node[machine.node]

        def find_problem() -> str | None:
            statuses = machine.call(databases.get_release_statuses, release)
            if not statuses:
                return "The raftnode does not report its status."
            missing = sorted(set(statuses) - set(cluster.databases_in_service(statuses)))
            return f"These databases are not ready: {', '.join(missing)}." if missing else None

        advice = (
            "Nothing was migrated, and the web servers were not changed. A new database needs a "
            "majority of the machines, so don't skip too many. For other causes, "
            f"{COMPUTER.instruction('logs', '--service', 'raftnode', node=machine.node)}. Then "
            "deploy again."
        )
        wait_until(find_problem, advice, NEW_DATABASE_TIMEOUT_S)

    # -- Uploads and migrations --------------------------------------------------------------------

    def import_uploads(self) -> None:
        """Import the uploads of all machines, before any code looks for them in the new storage."""
        # The machines take turns, because they may share a directory.
        for machine in self.machines:
            if directories := self.changes[machine.node].imports:
                with errors_of(machine.node):
                    release = self.release_by_node[machine.node]
                    machine.call(releases.import_uploads, release, directories)

    def plan_migrations(self) -> None:
        """Decide how to migrate, and stop if that cannot be done safely."""
        machine = self._find_ready_machine()
        cutover.end_interrupted(self.machines, self.console, is_required=True)
        self._migrating_machine = machine
        self._make_plan(machine)
        was_keeping = self.request.keep_migrations
        point = strategy.find_restore_point(self._plan, self.request, self.machines)
        self.request = strategy.ask_about_reversal(self._plan, point, self.request, self.console)
        if point and self.request.restore_data:
            raise strategy.RestoreChosen(self.release_id, point)
        if self.request.keep_migrations and not was_keeping:
            self._make_plan(machine)
        plan = self._plan
        if self._is_cutover:
            strategy.check_may_reverse(plan, point, self.request)
            strategy.check_can_cut_over(plan, self.config, self.request, self.machines, self.states)
        strategy.confirm_drops(plan, self.request, self.console, is_cutover=self._is_cutover)
        if self._is_cutover:
            self._confirm_other_machines(machine)
            self.console.say("Checking that the new code loads.")
            on_each(
                self.machines,
                lambda item: item.call(cutover_command.check_code_loads, self.release_id),
            )

    def _make_plan(self, machine: Machine) -> None:
        with errors_of(machine.node):
            plan = migration_plan.make_plan(
                machine,
                self.config,
                self.release_id,
                keep_migrations=self.request.keep_migrations,
            )
        self._plan = plan
        self._is_cutover = strategy.needs_cutover(plan, self.request, self.states)
        if plan.steps or self._is_cutover:
            machine.call(project_process.end_process)
        strategy.show(plan, self.console, is_cutover=self._is_cutover)

    def _confirm_other_machines(self, machine: Machine) -> None:
        with errors_of(machine.node):
            statuses = self.wait_for_statuses(machine)
        others = cluster.unlisted_members(statuses, self.config.nodes)
        if cluster.has_replicas(statuses):
            others.append("the replicas")
        if others:
            self.console.warn(
                f"A cutover cannot stop the previous code on {', '.join(others)}. Stop the web "
                "servers and workers there, and start them with the new code afterwards."
            )
            self.console.confirm("Have you stopped them?")

    def migrate(self) -> None:
        """Carry out the plan. A cutover also switches the machines that run the previous code."""
        # Every raftnode executes the migrations' SQL, which may need the new Django or SQLite.
        if self._plan.steps and not any(change.removed for change in self.changes.values()):
            switching.switch_raftnodes(self, self.machines)
        machine = self._migrating_machine
        with errors_of(machine.node):
            # An interrupted deploy may have added a database that is not ready yet.
            self._wait_for_databases(machine)
        migration_plan.record_kept(self.machines, self._plan)
        if self._is_cutover:
            self._check_is_restored(machine)
            self._cut_over()
        else:
            self._migrate_while_serving(machine)
            self._check_is_restored(machine)
        if self._plan.steps:
            others = [item for item in self.pending_machines() if item is not machine]
            on_each(others, lambda item: item.call(cutover_command.catch_up, self.release_id))

    def _migrate_while_serving(self, machine: Machine) -> None:
        with errors_of(machine.node):
            if self._plan.steps:
                machine.say("Migrating.")
            run = releases.manage if self._plan.steps else analysis.migrate_nothing
            for command in cutover.migrate_commands(self.config):
                output = machine.call(run, self.release_by_node[machine.node], command)
                for line in map(str.strip, output.splitlines()):
                    if line.startswith(("Applying", "Your models in")):
                        machine.say(line)
            machine.call(project_process.end_process)
            if machine.call(databases.may_be_retired, self.release_id):
                machine.call(cutover_command.reinstate, self.release_id)

    def _cut_over(self) -> None:
        commands = cutover.migrate_commands(self.config)
        cutover.Cutover(
            job=cutover.make_job(self.machines, self.release_id, self._plan, commands),
            console=self.console,
            machines=[item for item in self.machines if self.states[item.node]["has_web_server"]],
            migrating_machine=self._migrating_machine,
            release_by_node=self.release_by_node,
            changes=self.changes,
            hold_s=self.config.hold_s,
            finish_s=self.config.finish_s,
        ).run()

    def _check_is_restored(self, machine: Machine) -> None:
        with errors_of(machine.node):
            if not any(state["has_web_server"] for state in self.states.values()):
                self._wait_for_archive_scan(machine)
            if cluster.restore_advice(self.wait_for_statuses(machine)):
                raise OperationAborted(
                    "The web servers were not started or changed, because this cluster has no "
                    "data although its archive contains a site's data. To restore that data, run "
                    f"'{COMPUTER.command('restore', 'latest')}'. If this is a different site, "
                    f"give it its own ARCHIVE. For details, run '{COMPUTER.command('status')}'."
                )

    def _wait_for_archive_scan(self, machine: Machine) -> None:
        try:
            wait_until(
                lambda: cluster.archive_scan_problem(self.wait_for_statuses(machine)),
                f"If you meant to restore a site, run '{COMPUTER.command('status')}' before using "
                "it.",
                ARCHIVE_SCAN_TIMEOUT_S,
            )
        except OperationAborted as error:
            # The scan follows the first base backup, which takes long only if there is data.
            self.console.warn(str(error))

    def _find_ready_machine(self) -> Machine:
        ready: list[Machine] = []

        def find_problem() -> str | None:
            problems = on_each(self.machines, lambda item: item.call(probes.raftnode_problem))
            ready.extend(machine for machine in self.machines if problems[machine.node] is None)
            lines = [f"{node}: The raftnode is not ready: {problems[node]}" for node in problems]
            return None if ready else "\n".join(lines)

        try:
            wait_until(find_problem, OUTAGE_ADVICE)
        except OperationAborted:
            # A raftnode listens before it opens its data, so it can exit after it seemed to start.
            on_each(self.machines, lambda item: item.call(activation.check_started_raftnode))
            raise
        # A new machine, or one that has missed a deploy, does not have the running release.
        return max(ready, key=lambda machine: _seniority(self.states[machine.node]))

    def try_release(self) -> None:
        """Raise `OperationAborted` if a page of the release fails, while no machine runs it."""
        machine = self._migrating_machine
        is_serving = self.states[machine.node]["is_serving"]
        # A rollback may be urgent, and its release has served before.
        if self.request.release or self._is_cutover or not is_serving:
            return
        if machine.call(activation.runs_release, self.release_id):
            return
        try:
            machine.call(trial.try_release, self.release_id)
        except OperationAborted as error:
            applied = " Migrations remain applied." if self._plan.steps else ""
            raise OperationAborted(
                f"{machine.node}: {error}\nThis deploy has switched no machine to the release."
                f"{applied} Fix the cause, and deploy again."
            ) from None

    # -- The proxies -------------------------------------------------------------------------------

    def prepare_proxies(self) -> None:
        """Give every proxy the new static files and node certificates before the first switch."""

        def prepare(machine: Machine) -> None:
            machine.call(static.link_releases, self.release_id)
            try:
                machine.call(proxy.reload_if_outdated)
            except OperationAborted as error:
                # The release may be the repair for an installed configuration that is broken.
                self.console.warn(f"{machine.node}: {error}")

        if self.config.has_proxy or any(state["has_proxy"] for state in self.states.values()):
            on_each(self.machines, prepare)

    def complete_proxies(self) -> None:
        """Obtain the missing certificates, and check that each machine serves through its proxy."""
        if self.config.has_proxy:
            on_each(self.machines, lambda item: item.call(acme.complete_proxy, self.release_id))

    # -- Afterwards --------------------------------------------------------------------------------

    def verify(self) -> None:
        """Check that all machines still run the release, and display the cluster's health."""

        def find_problem(machine: Machine) -> str | None:
            if not machine.call(activation.runs_release, self.release_id):
                return "The release was started, but it is no longer in service."
            return None

        def check(machine: Machine) -> None:
            # A working machine can fail its health check briefly, for example during an election.
            advice = f"To find out why, {COMPUTER.instruction('logs', node=machine.node)}."
            wait_until(lambda: find_problem(machine), advice)

        try:
            on_each(self.machines, check)
            verify_celery(self.machines)
        except OperationAborted:
            # The log of a crash explains more than its symptoms.
            switching.check_for_crashes([item for item in self.machines if item.is_connected])
            raise
        statuses = on_each(self.machines[:1], self.statuses)[self.machines[0].node]
        switching.check_for_crashes(self.machines)
        for summary in dict.fromkeys(status["health"]["summary"] for status in statuses.values()):
            self.console.say(summary)
        for node in cluster.unlisted_members(statuses, self.config.nodes):
            command = COMPUTER.command("remove", node)
            self.console.warn(
                f"{node} is a member of the cluster, but it is not in NODES and was not deployed "
                f"to. To remove it, run '{command}'."
            )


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
