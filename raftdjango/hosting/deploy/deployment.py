"""The steps of a deploy, in order.

1. Check the settings, and pack the code.
2. Connect to the machines, and check their systems, their ports and the DNS records.
3. Build and check the release on every machine. The running site is not affected up to here.
4. Start missing raftnodes, migrate, and switch the machines (see `rollout.py`).
5. Obtain the missing certificates for the domains (see `remote/acme.py`).
"""

from __future__ import annotations

import hashlib
import json
import tempfile
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango import __version__
from raftdjango.conf import SERVICE_VARIABLE
from raftdjango.hosting.deploy import (
    alerting,
    capacity,
    cutover,
    dependencies,
    domains,
    dry_run,
    environment,
    joining,
    live_data,
    missing_files,
    mixed_changes,
    preflight,
    proxy_ports,
    restarts,
    retained,
    rollback_variables,
    skipping,
    source,
    staging,
    switching,
)
from raftdjango.hosting.deploy.backup_locations import BackupLocations
from raftdjango.hosting.deploy.config import (
    check_are_migrated,
    check_data_paths,
    has_static_files,
    read_config,
)
from raftdjango.hosting.deploy.console import Console, on_each
from raftdjango.hosting.deploy.mixed_versions import MixedVersions
from raftdjango.hosting.deploy.occupied_locations import OccupancyCheck
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.hosting.deploy.rollout import Rollout, check_has_safe_order
from raftdjango.messages.advice import COMPUTER
from raftdjango.migration_analysis.reports import abbreviate
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.settings.missing_variables import add_machine_advice

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.environment import Environment
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Build, Release
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.ops.dialog import Dialog

    VariablesHandler = Callable[[Config, Console, "DeployedVariables"], None]


__all__ = ["DeployRequest", "DeployedVariables", "deploy"]


class DeployedVariables(NamedTuple):
    """The environment variables after a deploy has started a release."""

    by_node: dict[str, dict[str, str]]
    changed_names: list[str]
    is_first_start: bool


def deploy(
    request: DeployRequest, dialog: Dialog, *, on_started: VariablesHandler | None = None
) -> dict[str, object]:
    """Deploy the project, and return the result for `--json`."""
    started_at = time.monotonic()
    console = Console(dialog)
    try:
        with ExitStack() as cleanup:
            deployment = _Deployment(request, console, cleanup)
            result = deployment.run()
    except OperationAborted as error:
        raise OperationAborted(console.redact(add_machine_advice(str(error)))) from None
    if not request.dry_run:
        action = "The rollback" if request.release else "The deploy"
        if request.raftnodes_only:
            action = "Installing the raftnodes"
        console.say(f"{action} took {time.monotonic() - started_at:.0f} s.")
    # The locks have been released, so an unanswered question blocks no other deploy.
    if on_started:
        deployment.report_variables(on_started)
    return result


class _Deployment:
    """One deploy or rollback."""

    def __init__(self, request: DeployRequest, console: Console, cleanup: ExitStack) -> None:
        self._request = request
        self._console = console
        self._cleanup = cleanup
        self._config = read_config()
        console.show_domains(self._config.domains)
        self._nodes = _select_nodes(self._config.nodes, request.skipped_nodes)
        self._copied = environment.read_saved(request.env_file, request.removed_variables)
        self._copied |= environment.copy_variables(request.copied_variables)
        self._copied[SERVICE_VARIABLE] = f"{self._config.name}-raftnode"
        self._has_static_files = has_static_files()
        self._missing_certificates: dict[str, list[str]] = {}
        self._installed: dict[str, dict[str, str]] = {}
        """The variables that each machine had before the deploy."""
        self._deployed: DeployedVariables | None = None
        self._unbuilt: list[missing_files.Missing] = []
        """The missing files that the build commands may still produce."""
        self._checkout = source.find_checkout()
        check_data_paths(self._config.name, self._checkout.root)
        self._archive = Path(cleanup.enter_context(tempfile.TemporaryDirectory()), "code.tar.gz")

    def run(self) -> dict[str, object]:
        code_digest = None if self._request.release else self._pack()
        self._console.say(f"Checking {', '.join(self._nodes)}.")
        with self._console.working("Checking the machines"):
            machines = self._connect()
            states = self._survey(machines)
            config = self._config
            # A rollback may be urgent.
            mail_probe = alerting.MailProbe([] if self._request.release else machines)
            new_machines = [item for item in machines if not states[item.node]["has_raftnode"]]
            on_each(new_machines, live_data.check_site_name)
            self._check_network(machines, states)
            capacity.warn_if_too_small(config, machines, self._console)
        user_id = preflight.choose_user_id(config.name, states.values())
        shared = self._merge_environment(machines, states)
        if code_digest:
            release_id = self._release_id(code_digest, shared, states)
            mixed_changes.confirm(
                self._checkout, release_id, config, self._request, self._console, machines, states
            )
            release_by_node = {
                node: self._release(release_id, node, shared) for node in self._nodes
            }
        else:
            release_by_node = self._retained_releases(machines, shared)
        release = next(iter(release_by_node.values()))
        self._check_skipped_machines(machines, states, release_by_node)

        if self._request.dry_run:
            mail_probe.warn_if_unreachable(self._console)
            preview = dry_run.DryRun(config, self._request, self._console, release, states)
            with self._console.working("Planning the migrations"):
                return preview.describe(machines, shared.generated, self._missing_certificates)
        self._console.say(f"Deploying {release['description']} as release {release['id']}.")
        with self._console.working("Setting up the machines"):
            on_each(
                machines, lambda item: staging.provision(item, states[item.node], user_id, config)
            )
        with (
            self._console.working("Preparing the release"),
            missing_files.named_on_failure(self._unbuilt, self._console.warn),
        ):
            changes = self._stage(machines, states, release_by_node)
        self._report_missing(missing_files.after_build(self._unbuilt, machines, release_by_node))
        mail_probe.warn_if_unreachable(self._console)
        preflight.decide_restarts(machines, release_by_node, self._request)
        # Usually, only the built release shows whether the raftnodes must restart.
        self._check_skipped_machines(machines, states, release_by_node)
        mixed_versions = MixedVersions(machines, release["id"], self._console)
        with self._console.working("Preparing the release"):
            mixed_versions.prepare(self._request.skipped_nodes)
        rollout = Rollout(
            config=config,
            console=self._console,
            machines=machines,
            states=states,
            changes=changes,
            release_id=release["id"],
            release_by_node=release_by_node,
            request=self._request,
        )
        self._roll_out(rollout, shared)
        mixed_versions.finish()
        return {"release": release["id"], "nodes": self._nodes}

    def _record_variables(self, rollout: Rollout) -> None:
        by_node = {node: item["environment"] for node, item in rollout.release_by_node.items()}
        names: set[str] = set()
        for node, installed in self._installed.items():
            if installed:
                names.update(environment.differing_names(installed, by_node[node]))
        self._deployed = DeployedVariables(
            by_node=by_node,
            changed_names=sorted(names.difference(environment.PUBLIC_VARIABLES)),
            is_first_start=preflight.is_first_start(rollout.machines),
        )

    def report_variables(self, handler: VariablesHandler) -> None:
        if self._deployed:
            handler(self._config, self._console, self._deployed)

    def _pack(self) -> str:
        """Write the archive of the checkout, and return a digest of its contents."""
        config = self._config
        paths = source.list_files(self._checkout, include=config.include)
        self._dependencies = dependencies.read(self._checkout, config, paths, self._console.warn)
        source.check_files(self._checkout, paths, self._console.warn)
        missing = missing_files.find(self._checkout, config, paths, self._console.warn)
        if config.build:
            self._unbuilt = missing
        else:
            self._report_missing(missing)
        digest = source.write_archive(self._checkout, paths, self._archive)
        self._confirm_uncommitted_files()
        return digest

    def _confirm_uncommitted_files(self) -> None:
        names = self._checkout.uncommitted_files()
        if names and not self._request.is_checkout_confirmed:
            self._console.warn(
                f"These files have uncommitted changes: {abbreviate(names)}. A deploy uploads "
                "them as they are on your disk. To leave the changes out, run 'git stash' first."
            )
            if not self._request.dry_run:
                self._console.confirm("Deploy the uncommitted changes?")

    def _report_missing(self, missing: list[missing_files.Missing]) -> None:
        is_strict = not self._request.raftnodes_only
        missing_files.report(missing, self._console.warn, is_strict=is_strict)

    def _survey(self, machines: Sequence[Machine]) -> dict[str, MachineState]:
        """Lock the machines, end any interrupted cutover, and return the state of each machine."""
        config = self._config
        states = preflight.lock_and_survey(config, machines)
        if cutover.end_interrupted(machines, self._console, is_required=False):
            states = preflight.survey_machines(config, machines)
        return states

    def _retained_releases(
        self, machines: Sequence[Machine], shared: Environment
    ) -> dict[str, Release]:
        assert self._request.release
        builds = retained.find_builds(machines, self._request.release, self._config)
        build = builds[machines[0].node]
        release = build["release"]
        for recorded in (release["environment"], *build.get("earlier_environments", [])):
            self._console.hide(environment.secret_values(recorded))
        variables = self._variables_for(builds, shared)
        if not self._request.dry_run:
            self._console.confirm(f"Return to release {release['id']} ({release['description']})?")
        return {
            node: rollback_variables.with_variables(builds[node]["release"], variables, node)
            for node in builds
        }

    def _variables_for(self, builds: Mapping[str, Build], shared: Environment) -> Mapping[str, str]:
        request = self._request
        build = next(iter(builds.values()))
        for record, name in product(builds.values(), request.reverted_variables):
            rollback_variables.check_can_revert(record, name, self._installed.values())
        return rollback_variables.keep_current(build, shared.variables, request, self._console)

    def _check_network(
        self, machines: Sequence[Machine], states: Mapping[str, MachineState]
    ) -> None:
        config = self._config
        proxy_ports.check_keeps_balancer(config, states)
        proxy_ports.check_keeps_https(config, states)
        preflight.check_network(config, machines, states)
        proxy_ports.check(config, machines, self._console)
        if config.domains and not self._request.raftnodes_only:
            self._missing_certificates = domains.check(config, machines, self._console, self._nodes)

    def _check_skipped_machines(
        self,
        machines: Sequence[Machine],
        states: Mapping[str, MachineState],
        release_by_node: Mapping[str, Release],
    ) -> None:
        request = self._request
        if not request.skipped_nodes:
            return
        # Only a machine that has a release can report the status before the build.
        installed = [machine for machine in machines if states[machine.node]["release"]]
        preflight.check_skipped_versions(installed, release_by_node, request.skipped_nodes)
        # New machines join before any restart, and may provide the majority.
        if request.allow_downtime or request.raftnodes_only or len(installed) < len(self._nodes):
            return
        if problem := preflight.skip_problem(machines, release_by_node, request.skipped_nodes):
            if not request.dry_run:
                raise OperationAborted(problem)
            self._console.warn(problem)

    def _stage(
        self,
        machines: Sequence[Machine],
        states: Mapping[str, MachineState],
        release_by_node: Mapping[str, Release],
    ) -> dict[str, DataChanges]:
        """Build the release, and return what it changes about the data on each machine."""
        installations = staging.install(machines, release_by_node, self._archive)

        def compare(machine: Machine) -> DataChanges:
            layout = installations[machine.node]["layout"]
            return live_data.compare(machine, layout, self._request.left_behind)

        changes = on_each(machines, compare)
        check_has_safe_order(changes.values(), self._request.skipped_nodes)
        added = {alias for change in changes.values() for alias in change.added}
        check_are_migrated(added, self._config)
        locations = BackupLocations(machines, installations, changes, self._console)
        is_rollback = bool(self._request.release)  # A rollback may be urgent.
        if not is_rollback:
            locations.check_directories_in_use()
        staging.stage(
            machines, release_by_node, installations, states, locations.unavailable, self._console
        )
        release_id = release_by_node[machines[0].node]["id"]
        if is_rollback:
            retained.check_staged(machines, release_id, self._config)
        else:
            check = OccupancyCheck(self._config, self._request, self._console, states)
            check.run(machines, changes, release_id)
            locations.check_are_shared(self._config.shared_directories)
        # A restore only has to read the backups.
        if not self._request.raftnodes_only and not is_rollback:
            locations.check_remaining(release_by_node)
            staging.choose_caddy(machines, release_by_node, self._config, self._console)
        return changes

    def _connect(self) -> list[Machine]:
        """Return the machines, each with Python. A dry run omits those that have none."""
        machines = preflight.connect(
            self._config,
            self._nodes,
            self._console,
            self._cleanup,
            trust_new_hosts=self._request.trust_new_hosts,
        )
        has_python = on_each(machines, lambda machine: machine.check_system())
        if self._request.dry_run:
            return [machine for machine in machines if has_python[machine.node]]
        without_python = [machine for machine in machines if not has_python[machine.node]]
        on_each(without_python, lambda machine: machine.install_python())
        return machines

    def _merge_environment(
        self, machines: Sequence[Machine], states: Mapping[str, MachineState]
    ) -> Environment:
        installed = {
            machine.node: preflight.read_environment(machine, states[machine.node])
            for machine in machines
        }
        for variables in installed.values():
            environment.check_keeps_secrets(variables, self._copied, self._request.copied_variables)
        removed = [*self._request.removed_variables, *self._request.reverted_variables]
        shared = environment.merge(installed, copied=self._copied, removed=removed)
        warnings = environment.describe_partly_set(installed, [*self._copied, *removed])
        for name, warning in warnings.items():
            self._console.warn(warning)
            # `--yes` is not enough, because a skipped machine may still have a revoked secret.
            if not self._request.dry_run:
                self._console.require(f"Set {name} on all machines?", flag=f"--env {name}")
        self._installed = installed
        for variables in (*installed.values(), shared.variables):
            self._console.hide(environment.secret_values(variables))
        return shared

    def _release_id(
        self, code_digest: str, shared: Environment, states: Mapping[str, MachineState]
    ) -> str:
        """Return a digest of everything that a release is built from.

        The variables include a random secret, so the digest does not help to guess a password.
        """
        python_versions = sorted({state["python"] for state in states.values()})
        if len(python_versions) > 1:
            self._console.warn(
                f"The machines run different versions of Python ({', '.join(python_versions)}). "
                "Upgrade all of them to the same release of the operating system."
            )
        inputs = [
            code_digest,
            python_versions,
            {**self._release("", "", shared), "description": ""},
        ]
        return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()[:12]

    def _release(self, release_id: str, node: str, shared: Environment) -> Release:
        variables = shared.for_node(node)
        checkout = self._checkout
        return {
            "id": release_id,
            "description": checkout.describe(),
            "version": __version__,
            "project_directory": checkout.project_directory.relative_to(checkout.root).as_posix(),
            "dependencies": self._dependencies,
            "environment": variables,
            "env_file": environment.format_env_file(variables),
            "systemd_options": self._config.systemd_options,
            "has_static_files": self._has_static_files,
            "build": list(self._config.build),
        }

    def _roll_out(self, rollout: Rollout, shared: Environment) -> None:
        name = self._config.name
        with self._console.working("Starting the raftnodes"):
            joining.start_raftnodes(rollout)
        if shared.generated:
            self._console.say(
                f"Generated {', '.join(shared.generated)}. These secrets exist only in "
                f"{SitePaths(name).env_file} on the machines, so save a copy with "
                f"'{COMPUTER.command('secrets')}'."
            )
        if self._request.raftnodes_only:
            self._console.say("The raftnodes are ready. The next step is to restore the data.")
            return
        self._record_variables(rollout)
        with self._console.working("Planning the migrations"):
            rollout.plan_migrations()
        with self._console.working("Preparing the switch"):
            restarts.check_can_switch(rollout)
            rollout.prepare_proxies()
            rollout.add_databases()
            rollout.import_uploads()
        with self._console.working("Migrating"):
            rollout.migrate()
        with self._console.working("Trying the release"):
            rollout.try_release()
        with self._console.working("Switching the machines"), skipping.pausing_skipped(rollout):
            switching.switch_machines(rollout)
        with self._console.working("Checking the site"):
            rollout.complete_proxies()
            rollout.verify()
        self._console.say(
            f"Release {rollout.release_id} is running on {', '.join(self._nodes)}. "
            f"{self._describe_address()}"
        )
        if len(self._config.nodes) == 1:
            # The status that precedes this message has recommended more machines.
            alerting.recommend_heartbeat(shared.variables, self._console)

    def _describe_address(self) -> str:
        config = self._config
        if config.domains:
            return f"The site is at https://{config.domains[0]}/"
        host = config.host(self._nodes[0])
        address = f"[{host}]" if ":" in host else host
        return (
            f"The machines listen on port {config.port}, with health URLs such as "
            f"http://{address}:{config.port}/raft/health"
        )


def _select_nodes(nodes: Mapping[str, str], skipped_nodes: Sequence[str]) -> list[str]:
    if unknown_nodes := [node for node in skipped_nodes if node not in nodes]:
        raise UsageError(
            f"--skip names {', '.join(unknown_nodes)}, which is not in NODES. Choose from: "
            f"{', '.join(nodes)}."
        )
    if selected := [node for node in nodes if node not in skipped_nodes]:
        return selected
    raise UsageError("--skip names all machines, so there is nothing to deploy to.")
