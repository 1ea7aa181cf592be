"""Put a release that every machine has built into service, without interrupting the site.

1. Start the raftnodes that are not running. Machines that already belong to the site come first.
   New machines start only when those respond, because two new machines that reach nobody would
   form a second, empty cluster.
2. If there are migrations, switch the raftnodes. Then migrate once, while the previous code keeps
   serving. If that code would fail on the new schema, cut over instead (see `cutover.py`).
3. Switch one machine at a time, and stop at the first failure. Machines that serve no visitors come
   first, because that costs nothing and makes it safer to restart the others.
4. Obtain missing certificates. Every proxy now knows all machines, and can pass challenges on.

A database works only while a majority of the raftnodes serves it. So if a release adds a database,
the raftnodes are switched before step 2. If it removes a database, the raftnodes are switched only
after the application processes of all machines.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS

from raftdjango.hosting.deploy import background, cluster, cutover, migration_plan, strategy
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import (
    acme,
    activation,
    cutover_command,
    probes,
    proxy,
    releases,
    static,
    survey,
    visitors,
)
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.releases import Release
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest

RECOVERY_TIMEOUT_S = 30
"""How long to wait for an election, or for a restarted machine to be reported as in sync."""
NEW_DATABASE_TIMEOUT_S = 60
POLL_INTERVAL_S = 1
_OUTAGE_ADVICE = (
    "A deploy needs a cluster that accepts writes. If a majority of the machines has lost its "
    "data, follow docs/guides/disaster-recovery.md."
)
_DOWNTIME_ADVICE = (
    "This machine was not restarted. Repair or replace the other machines first or, to accept a "
    "short outage, deploy with --allow-downtime."
)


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
class Rollout:
    """The steps of a deploy that affect the running site."""

    config: Config
    console: Console
    machines: Sequence[Machine]
    states: Mapping[str, MachineState]
    """The state of each machine before the deploy."""
    changes: Mapping[str, DataChanges]
    release_id: str
    release_by_node: Mapping[str, Release]
    request: DeployRequest
    _plan: migration_plan.MigrationPlan = field(init=False)
    _migrating_machine: Machine = field(init=False)
    _is_cutover: bool = field(init=False)

    # -- Step 1: the raftnodes ---------------------------------------------------------------------

    def start_raftnodes(self) -> None:
        """Start all raftnodes, and wait until the new machines have joined the cluster."""
        existing = [item for item in self.machines if self.states[item.node]["has_raftnode"]]
        new = [machine for machine in self.machines if machine not in existing]
        on_each(existing, self._start_raftnode)
        if not new:
            return
        member = self._find_member(existing)
        if member is None:
            self._form_cluster(new)
            return
        with errors_of(member.node):
            self._wait_until(lambda: cluster.outage(self._statuses(member)), _OUTAGE_ADVICE)
        for machine in new:
            self._admit(machine, member)

    def _start_raftnode(self, machine: Machine) -> None:
        if not machine.call(survey.is_raftnode_running):
            machine.call(activation.start_raftnode, self.release_id)

    def _find_member(self, existing: Sequence[Machine]) -> Machine | None:
        """Return a machine that belongs to a cluster, or None if no cluster has been formed."""
        statuses = on_each(existing, self._statuses)
        if not any(map(cluster.databases_in_service, statuses.values())):
            # A raftnode that has not responded may be the only one that has the data.
            statuses = on_each(existing, self._wait_for_statuses)
        members = [item for item in existing if cluster.databases_in_service(statuses[item.node])]
        if members:
            return min(members, key=lambda item: bool(cluster.outage(statuses[item.node])))
        # An interrupted first deploy leaves raftnodes that wait for the others. But a machine that
        # has ever served visitors holds data, whatever its raftnode says now.
        for machine in existing:
            if self.states[machine.node]["has_web_server"]:
                raise OperationAborted(
                    f"{machine.node}: This machine has run the site before, but its raftnode is "
                    "not part of a cluster now. No new machine was started, because it might have "
                    f"formed a second cluster. Run '{self.config.name}-manage raftctl status' "
                    "on this machine."
                )
        return None

    def _form_cluster(self, new: Sequence[Machine]) -> None:
        if len(self.machines) < len(self.config.nodes):
            raise OperationAborted(
                "None of these machines has the site's data, so they would form a new, empty "
                "cluster. If that is what you want, deploy to all machines, without --skip."
            )
        self.console.say("Forming a new cluster.")
        on_each(new, self._start_raftnode)
        on_each(self.machines, lambda machine: machine.call(activation.wait_for_raftnode))

    def _admit(self, machine: Machine, member: Machine) -> None:
        """Let a new machine join the cluster, in addition to its members or in place of one."""
        node = machine.node
        with errors_of(member.node):
            statuses = self._wait_for_statuses(member)
            address = cluster.former_address(statuses, node, machine.site.node_url)
            if address is not None:
                self.console.confirm(
                    f"Replace the former {node}, at {address}, with the empty machine at "
                    f"{machine.site.node_url}? The former machine will not be able to rejoin."
                )
                self._manage(member, "raftctl", "replace", node)
        with errors_of(node):
            self._start_raftnode(machine)
            machine.call(activation.wait_for_new_raftnode)
        machine.say("Joined the cluster.")

    def add_databases(self) -> None:
        """Start the release's new databases, while the previous code keeps serving."""
        machines = [machine for machine in self.machines if self.changes[machine.node].added]
        if not machines:
            return
        aliases = ", ".join(self.changes[machines[0].node].added)
        self.console.say(f"Restarting the raftnodes first, to add these databases: {aliases}.")
        self.switch_raftnodes(machines)
        on_each(self.machines, self._wait_for_databases)

    def switch_raftnodes(self, machines: Sequence[Machine]) -> None:
        """Switch one raftnode at a time to the release, but not the application processes."""
        for machine in sorted(machines, key=lambda item: self.states[item.node]["is_serving"]):
            with errors_of(machine.node):
                if machine.call(activation.must_restart_raftnode, self.release_id):
                    drain = self._prepare_restart(machine, None)
                    machine.call(activation.switch_raftnode, self.release_id, drain=drain)

    def _wait_for_databases(self, machine: Machine) -> None:
        release = self.release_by_node[machine.node]

        def find_problem() -> str | None:
            statuses = machine.call(releases.get_release_statuses, release)
            if not statuses:
                return "The raftnode does not report its status."
            missing = sorted(set(statuses) - set(cluster.databases_in_service(statuses)))
            return f"These databases are not ready: {', '.join(missing)}." if missing else None

        advice = (
            "Nothing was migrated, and the web servers were not changed. A new database needs a "
            "majority of the machines, so don't skip too many. For other causes, run 'journalctl "
            f"-u {machine.site.raftnode_unit}' on this machine. Then deploy again."
        )
        self._wait_until(find_problem, advice, NEW_DATABASE_TIMEOUT_S)

    # -- Step 2: uploads and migrations ------------------------------------------------------------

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
        with errors_of(machine.node):
            plan = migration_plan.make_plan(
                machine, self.config, self.release_id, keep_migrations=self.request.keep_migrations
            )
        self._plan = plan
        self._migrating_machine = machine
        self._is_cutover = strategy.needs_cutover(plan, self.request, self.states)
        strategy.show(plan, self.console, is_cutover=self._is_cutover)
        if self._is_cutover:
            strategy.check_may_reverse(plan, self.request, machine)
            strategy.check_can_cut_over(plan, self.config, self.request, self.machines, self.states)
            self._confirm_other_machines(machine)
            self.console.say("Checking that the new code loads.")
            on_each(
                self.machines,
                lambda item: item.call(cutover_command.check_code_loads, self.release_id),
            )

    def _confirm_other_machines(self, machine: Machine) -> None:
        with errors_of(machine.node):
            statuses = self._wait_for_statuses(machine)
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
            self.switch_raftnodes(self.machines)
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
            others = [item for item in self._pending_machines() if item is not machine]
            on_each(others, lambda item: item.call(cutover_command.catch_up, self.release_id))

    def _migrate_while_serving(self, machine: Machine) -> None:
        with errors_of(machine.node):
            machine.say("Migrating.")
            for command in self._migrate_commands():
                for line in self._manage(machine, *command).splitlines():
                    if line.strip().startswith(("Applying", "Your models in")):
                        machine.say(line.strip())
            machine.call(cutover_command.reinstate, self.release_id)

    def _cut_over(self) -> None:
        commands = self._migrate_commands()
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

    def _migrate_commands(self) -> list[list[str]]:
        command = ["migrate", "--no-input"]
        # Without --database, `migrate` also covers the shards.
        return [
            command if alias == DEFAULT_DB_ALIAS else [*command, f"--database={alias}"]
            for alias in self.config.migrate
        ]

    def _check_is_restored(self, machine: Machine) -> None:
        with errors_of(machine.node):
            if advice := cluster.restore_advice(self._wait_for_statuses(machine)):
                raise OperationAborted(
                    f"The web servers were not started or changed. {advice} Then deploy again."
                )

    def _find_ready_machine(self) -> Machine:
        ready: list[Machine] = []

        def find_problem() -> str | None:
            problems = on_each(self.machines, lambda item: item.call(probes.raftnode_problem))
            ready.extend(machine for machine in self.machines if problems[machine.node] is None)
            lines = [f"{node}: The raftnode is not ready: {problems[node]}" for node in problems]
            return None if ready else "\n".join(lines)

        self._wait_until(find_problem, _OUTAGE_ADVICE)
        # A new machine, or one that has missed a deploy, does not have the running release.
        return max(ready, key=lambda machine: _seniority(self.states[machine.node]))

    # -- Step 3: one machine at a time -------------------------------------------------------------

    def switch_machines(self) -> None:
        """Put the release into service on each machine that does not run it yet."""
        removing = [item for item in self.machines if self.changes[item.node].removed]
        if removing:
            aliases = ", ".join(self.changes[removing[0].node].removed)
            self.console.say(
                f"Restarting the raftnodes last, to remove these databases: {aliases}. Their "
                "files stay on the machines."
            )
            removing.sort(key=lambda machine: self.states[machine.node]["is_serving"])
            self._switch(removing, applications_only=True)
        self._switch(self._pending_machines(), applications_only=False)
        cutover.record_upgrade(self.machines)

    def _switch(self, pending: Sequence[Machine], *, applications_only: bool) -> None:
        for position, machine in enumerate(pending):
            try:
                with errors_of(machine.node):
                    self._activate(machine, applications_only=applications_only)
            except OperationAborted as error:
                raise OperationAborted(
                    f"{error}\n{self._describe_rest(pending, position)}"
                ) from None
            machine.say(f"Running release {self.release_id}.")

    def _activate(self, machine: Machine, *, applications_only: bool) -> None:
        drain = self._prepare_restart(machine, self.release_id)
        changes = self.changes[machine.node]
        # A raftnode cannot become ready if the others have removed one of its databases already.
        if applications_only and machine.call(probes.raftnode_problem):
            applications_only = False
        machine.call(
            activation.activate,
            self.release_by_node[machine.node],
            changes.imports,
            drain=drain,
            applications_only=applications_only,
        )
        changes.imports = {}

    def check_can_switch(self) -> None:
        """Check the first restart in advance, so that a deploy that must stop migrates nothing."""
        pending = self._pending_machines()
        for machine in sorted(pending, key=lambda item: not self.changes[item.node].added):
            with errors_of(machine.node):
                if machine.call(activation.must_restart_raftnode, self.release_id):
                    self._check_keeps_majority(machine)
                    return

    def _check_keeps_majority(self, machine: Machine) -> None:
        def find_problem() -> str | None:
            return cluster.restart_problem(self._statuses(machine), machine.node)

        if not self.request.allow_downtime:
            self._wait_until(find_problem, _DOWNTIME_ADVICE)

    def _pending_machines(self) -> list[Machine]:
        """Return the machines that don't run the release yet, in the order of their restarts."""
        active = on_each(self.machines, lambda machine: machine.call(activation.active_release))
        pending = [machine for machine in self.machines if active[machine.node] != self.release_id]
        return sorted(pending, key=self._switch_order)

    def _switch_order(self, machine: Machine) -> tuple[bool, bool]:
        state = self.states[machine.node]
        # A new machine does not have the static files that the previous release's pages refer to,
        # so it comes last if the others can cover for each other. Without a load balancer, it gets
        # no requests for static files until it opens port 443.
        serving_count = sum(other["is_serving"] for other in self.states.values())
        is_last = self.config.has_balancer and not state["has_web_server"] and serving_count > 1
        return is_last, state["is_serving"]

    def _describe_rest(self, pending: Sequence[Machine], position: int) -> str:
        sentences = []
        done = [machine.node for machine in self.machines if machine not in pending[position:]]
        if done:
            sentences.append(f"The new release is running on {', '.join(done)}.")
        if untouched := [machine.node for machine in pending[position + 1 :]]:
            sentences.append(f"It was not started on {', '.join(untouched)}.")
        sentences.append("Migrations remain applied. Fix the cause, and deploy again.")
        return " ".join(sentences)

    def _prepare_restart(self, machine: Machine, release_id: str | None) -> bool:
        """Wait until the site can spare a machine, and return whether it must be drained."""
        self._check_can_restart(machine)
        drain = machine.call(visitors.must_drain, release_id)
        while drain and (delay_s := self._readmission_delay_s(machine)) > 0:
            machine.say(
                f"Waiting {delay_s} seconds before draining, because the load balancer may not "
                "have readmitted any other machine yet. If yours is faster, lower "
                "DEPLOY['READMIT_S']."
            )
            time.sleep(delay_s)
            self._check_can_restart(machine)
        return drain

    def _readmission_delay_s(self, machine: Machine) -> int:
        """Return the time until the load balancer is sure to send visitors to another machine."""
        # A site without HTTPS may have a load balancer although BALANCER is empty.
        if self.request.allow_downtime or "balancer" not in self.config.ports:
            return 0
        times = on_each(self.machines, lambda item: item.call(visitors.time_in_service_s))
        if times.pop(machine.node) is None:
            return 0
        return math.ceil(self.config.readmit_s - max(filter(None, times.values()), default=0))

    def _check_can_restart(self, machine: Machine) -> None:
        if not self.request.allow_downtime:
            self._wait_until(lambda: self._restart_problem(machine), _DOWNTIME_ADVICE)

    def _restart_problem(self, machine: Machine) -> str | None:
        others = [other for other in self.machines if other is not machine]
        if machine.call(probes.is_serving):
            is_serving = on_each(others, lambda other: other.call(probes.is_serving))
            if not any(is_serving.values()):
                return "No other machine would serve visitors while this one restarts."
        if machine.call(activation.must_restart_raftnode, self.release_id):
            return cluster.restart_problem(self._statuses(machine), machine.node)
        return None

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
            if machine.call(activation.active_release) != self.release_id:
                return "The release was started, but it is no longer in service."
            return None

        def check(machine: Machine) -> None:
            # A working machine can fail its health check briefly, for example during an election.
            command = f"systemctl status '{self.config.name}-*'"
            advice = f'To find out why, run "{command}" on this machine.'
            self._wait_until(lambda: find_problem(machine), advice)

        on_each(self.machines, check)
        background.verify_celery(self.machines)
        statuses = on_each(self.machines[:1], self._statuses)[self.machines[0].node]
        for summary in dict.fromkeys(status["health"]["summary"] for status in statuses.values()):
            self.console.say(summary)
        for node in cluster.unlisted_members(statuses, self.config.nodes):
            self.console.warn(
                f"{node} is a member of the cluster, but it is not in NODES and was not deployed "
                f"to. To remove it, run '{self.config.name}-manage raftctl remove {node}'."
            )

    # -- Helpers -----------------------------------------------------------------------------------

    def _statuses(self, machine: Machine) -> dict[str, Any]:
        statuses = machine.call(releases.get_statuses, self.release_by_node[machine.node])
        # A database that is being removed is expected to lose its majority.
        obsolete = self.changes[machine.node].obsolete
        return {alias: status for alias, status in statuses.items() if alias not in obsolete}

    def _wait_for_statuses(self, machine: Machine) -> dict[str, Any]:
        """Return the statuses for a decision that must not take silence for an empty cluster."""
        statuses: dict[str, Any] = {}

        def find_problem() -> str | None:
            statuses.update(self._statuses(machine))
            return None if statuses else "The raftnode does not report its status."

        advice = f"To find out why, run '{self.config.name}-manage raftctl status' on this machine."
        self._wait_until(find_problem, advice)
        return statuses

    def _manage(self, machine: Machine, *arguments: str) -> str:
        return machine.call(releases.manage, self.release_by_node[machine.node], list(arguments))

    def _wait_until(
        self,
        find_problem: Callable[[], str | None],
        advice: str,
        timeout_s: int = RECOVERY_TIMEOUT_S,
    ) -> None:
        deadline = time.monotonic() + timeout_s
        while problem := find_problem():
            if time.monotonic() > deadline:
                raise OperationAborted(f"{problem}\n{advice}")
            time.sleep(POLL_INTERVAL_S)
