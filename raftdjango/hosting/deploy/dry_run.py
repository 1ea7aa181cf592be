"""Describe what a deploy would do."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import environment, migration_plan, strategy
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Release
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest


@dataclass
class DryRun:
    """One run of `raftdjango deploy --dry-run`."""

    config: Config
    request: DeployRequest
    console: Console
    release: Release
    states: Mapping[str, MachineState]
    """The state of each machine that has Python."""

    def describe(
        self,
        machines: Sequence[Machine],
        generated_variables: Sequence[str],
        missing_certificates: Mapping[str, Sequence[str]],
    ) -> dict[str, object]:
        """Display the changes, and return them for `--json`."""
        self.console.say(f"This is a dry run for {self.release['description']}.")
        if generated_variables:
            self.console.say(f"Would generate {', '.join(generated_variables)}.")
        if self.request.restart_raftnodes:
            self.console.say("Would restart the raftnodes and all other services.")
        changes = {
            node: self._describe_machine(node, missing_certificates.get(node, ()))
            for node in self.config.nodes
            if node not in self.request.skipped_nodes
        }
        keeps_schema = self.request.raftnodes_only or self.request.machines_only
        migrations = {} if keeps_schema else self._describe_migrations(machines)
        self.console.say(
            "A deploy also checks that no data would be left behind, runs 'check --deploy', and "
            "finds out whether the raftnodes must restart. Nothing was changed."
        )
        return {"changes": changes, **migrations}

    def _describe_migrations(self, machines: Sequence[Machine]) -> dict[str, object]:
        running = [item for item in machines if self.states[item.node]["is_raftnode_running"]]
        if not running:
            self.console.say("Would apply the pending migrations, once the raftnodes are running.")
            return {}
        machine = max(running, key=lambda item: self.states[item.node]["is_serving"])
        with errors_of(machine.node):
            plan = migration_plan.make_plan(
                machine,
                self.config,
                self.release["id"] if self.request.release else None,
                keep_migrations=self.request.keep_migrations,
            )
        is_cutover = strategy.needs_cutover(plan, self.request, self.states)
        strategy.show(plan, self.console, is_cutover=is_cutover)
        try:
            point = strategy.find_restore_point(plan, self.request, machines)
            if point and self.request.restore_data:
                self.console.say(
                    "Would restore the data instead of reversing these migrations, and discard "
                    f"{strategy.describe_loss(point)}."
                )
            elif is_cutover:
                strategy.check_may_reverse(plan, point, self.request)
                strategy.check_can_cut_over(plan, self.config, self.request, machines, self.states)
        except OperationAborted as error:
            self.console.warn(f"The deploy would stop. {error}")
        if strategy.unconfirmed_drops(plan, self.request):
            self.console.say("Would ask before dropping data. In a script, add --drop-data.")
        return {"migrations": plan.steps, "cutover": is_cutover}

    def _describe_machine(self, node: str, missing_certificates: Sequence[str]) -> list[str]:
        steps = self._changes_on(self.states.get(node))
        steps += [f"request a certificate for {name}" for name in missing_certificates]
        for step in steps:
            self.console.say(f"{node}: Would {step}.")
        if not steps:
            self.console.say(f"{node}: Already running release {self.release['id']}.")
        return steps

    def _changes_on(self, state: MachineState | None) -> list[str]:
        if state is None:
            return ["install Python, check the ports, and then set up the site from scratch"]
        steps = []
        if state["missing_packages"]:
            steps.append(f"install {', '.join(state['missing_packages'])}")
        if state["user_id"] is None:
            steps.append(f"create the user {self.config.name}")
        if not state["is_raftnode_running"]:
            steps.append("start the raftnode")
        if state["release"] != self.release["id"]:
            if not self.request.release:
                steps.append("install the code and its requirements")
            steps += self._switch_steps(state)
        elif names := self._changed_variables(state):
            steps += [f"change {', '.join(names)}", *self._switch_steps(state)]
        return steps

    def _changed_variables(self, state: MachineState) -> list[str]:
        installed = environment.parse_env_file(state["env_file"] or "", "the environment file")
        return environment.differing_names(installed, self.release["environment"])

    def _switch_steps(self, state: MachineState) -> list[str]:
        if state["has_proxy"] and self.config.has_proxy:
            return ["restart the site behind its proxy"]
        steps = ["drain and restart the site" if state["is_serving"] else "start the site"]
        if self.config.has_proxy:
            steps.append("start the proxy")
        elif state["has_proxy"]:
            steps.append("remove the proxy")
        return steps
