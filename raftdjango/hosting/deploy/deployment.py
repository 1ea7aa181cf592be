"""The steps of a deploy or a rollback. `_Deployment.run()` lists them in order."""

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
    cutover,
    dependencies,
    domains,
    dry_run,
    environment,
    joining,
    live_data,
    machine_changes,
    missing_files,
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
from raftdjango.integration.migration_analysis.reports import abbreviate
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.settings.missing_variables import add_machine_advice
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.environment import Environment
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Build, Installation, Release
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

    # Each of these is the result of a step, for the steps that follow it.
    _code_digest: str
    _machines: list[Machine]
    _states: dict[str, MachineState]
    _mail_probe: preflight.MailProbe
    _user_id: int
    _shared: Environment
    _release_by_node: dict[str, Release]
    _changes: dict[str, DataChanges]
    _mixed_versions: MixedVersions
    _rollout: Rollout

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
        self._packages = ""
        """The versions to install, if the requirements need not be resolved."""
        self._checkout = source.find_checkout()
        check_data_paths(self._config.name, self._checkout.root)
        self._archive = Path(cleanup.enter_context(tempfile.TemporaryDirectory()), "code.tar.gz")

    def run(self) -> dict[str, object]:
        self._pack_checkout()
        self._check_machines()
        self._choose_release()
        if self._request.dry_run:
            return self._preview()
        self._provision_machines()
        self._build_release()
        self._plan_restarts()
        # The running site is not affected up to here.
        self._start_raftnodes()
        if not self._request.raftnodes_only:
            self._migrate()
            self._switch_machines()
        self._mixed_versions.finish()
        return {"release": self._release["id"], "nodes": self._nodes}

    @property
    def _release(self) -> Release:
        """The release of any node, for what is the same on all nodes."""
        return next(iter(self._release_by_node.values()))

    def report_variables(self, handler: VariablesHandler) -> None:
        if self._deployed:
            handler(self._config, self._console, self._deployed)

    # -- Packing the checkout ----------------------------------------------------------------------

    def _pack_checkout(self) -> None:
        """Write the archive of the checkout, unless the code comes from the machines."""
        if self._request.release or self._request.machines_only:
            return
        config = self._config
        paths = source.list_files(self._checkout, include=config.include)
        self._dependencies = dependencies.read(self._checkout, config, paths, self._console.warn)
        source.check_files(self._checkout, paths, self._console.warn)
        missing = missing_files.find(self._checkout, config, paths, self._console.warn)
        if config.build:
            self._unbuilt = missing
        else:
            self._report_missing(missing)
        self._code_digest = source.write_archive(self._checkout, paths, self._archive)
        self._confirm_uncommitted_files()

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

    # -- Checking the machines ---------------------------------------------------------------------

    def _check_machines(self) -> None:
        """Lock the machines, and check their systems, their ports and the DNS records."""
        self._console.say(f"Checking {', '.join(self._nodes)}.")
        with self._console.working("Checking the machines"):
            machines = self._machines = self._connect()
            states = self._states = self._survey()
            # A rollback may be urgent.
            self._mail_probe = preflight.MailProbe([] if self._request.release else machines)
            new_machines = [item for item in machines if not states[item.node]["has_raftnode"]]
            on_each(new_machines, live_data.check_site_name)
            self._check_network()
            preflight.warn_if_too_small(self._config, machines, self._console)
        self._user_id = preflight.choose_user_id(self._config.name, states.values())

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

    def _survey(self) -> dict[str, MachineState]:
        """Lock the machines, end any interrupted cutover, and return the state of each machine."""
        states = preflight.lock_and_survey(self._config, self._machines)
        if cutover.end_interrupted(self._machines, self._console, is_required=False):
            states = preflight.survey_machines(self._config, self._machines)
        return states

    def _check_network(self) -> None:
        config = self._config
        machines = self._machines
        proxy_ports.check_keeps_balancer(config, self._states)
        proxy_ports.check_keeps_https(config, self._states)
        preflight.check_network(config, machines, self._states)
        proxy_ports.check(config, machines, self._console)
        if config.domains and not self._request.raftnodes_only:
            self._missing_certificates = domains.check(config, machines, self._console, self._nodes)

    # -- Choosing the release ----------------------------------------------------------------------

    def _choose_release(self) -> None:
        """Decide on the variables, and on the checkout, a retained release or the running code."""
        self._shared = self._merge_environment()
        if self._request.release:
            self._release_by_node = self._retained_releases(self._request.release)
        else:
            self._release_by_node = self._new_releases()
        self._check_skipped_machines()

    def _merge_environment(self) -> Environment:
        installed = {
            machine.node: preflight.read_environment(machine, self._states[machine.node])
            for machine in self._machines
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

    def _retained_releases(self, name: str) -> dict[str, Release]:
        builds = retained.find_builds(self._machines, name, self._config)
        build = builds[self._machines[0].node]
        release = build["release"]
        for recorded in (release["environment"], *build.get("earlier_environments", [])):
            self._console.hide(environment.secret_values(recorded))
        variables = self._variables_for(builds)
        if not (self._request.dry_run or self._request.is_checkout_confirmed):
            self._console.confirm(f"Return to release {release['id']} ({release['description']})?")
        return {
            node: rollback_variables.with_variables(builds[node]["release"], variables, node)
            for node in builds
        }

    def _variables_for(self, builds: Mapping[str, Build]) -> Mapping[str, str]:
        request = self._request
        build = next(iter(builds.values()))
        for record, name in product(builds.values(), request.reverted_variables):
            rollback_variables.check_can_revert(record, name, self._installed.values())
        current = self._shared.variables
        return rollback_variables.keep_current(build, current, request, self._console)

    def _new_releases(self) -> dict[str, Release]:
        changes = machine_changes.MachineChanges(
            config=self._config,
            console=self._console,
            machines=self._machines,
            states=self._states,
            checkout_root=self._checkout.root,
            archive=self._archive,
        )
        if not self._request.machines_only:
            release_id = self._checkout_release_id()
            self._request = changes.ask(self._request, release_id)
        if not self._request.machines_only:
            return {node: self._checkout_release(release_id, node) for node in self._nodes}
        self._unbuilt = []
        release_by_node, self._packages = changes.keep_code(self._nodes, self._shared.variables)
        return release_by_node

    def _checkout_release_id(self) -> str:
        """Return a digest of everything that a release is built from.

        The variables include a random secret, so the digest does not help to guess a password.
        """
        python_versions = sorted({state["python"] for state in self._states.values()})
        if len(python_versions) > 1:
            self._console.warn(
                f"The machines run different versions of Python ({', '.join(python_versions)}). "
                "Upgrade all of them to the same release of the operating system."
            )
        inputs = [
            self._code_digest,
            python_versions,
            {**self._checkout_release("", ""), "description": ""},
        ]
        return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()[:12]

    def _checkout_release(self, release_id: str, node: str) -> Release:
        variables = self._shared.for_node(node)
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

    def _check_skipped_machines(self) -> None:
        request = self._request
        skipped = request.skipped_nodes
        if not skipped:
            return
        # Only a machine that has a release can report the status before the build.
        installed = [item for item in self._machines if self._states[item.node]["release"]]
        preflight.check_skipped_versions(installed, self._release_by_node, skipped)
        # New machines join before any restart, and may provide the majority.
        if request.allow_downtime or request.raftnodes_only or len(installed) < len(self._nodes):
            return
        if problem := preflight.skip_problem(self._machines, self._release_by_node, skipped):
            if not request.dry_run:
                raise OperationAborted(problem)
            self._console.warn(problem)

    def _preview(self) -> dict[str, object]:
        self._mail_probe.warn_if_unreachable(self._console)
        preview = dry_run.DryRun(
            self._config, self._request, self._console, self._release, self._states
        )
        with self._console.working("Planning the migrations"):
            return preview.describe(
                self._machines, self._shared.generated, self._missing_certificates
            )

    # -- Building the release ----------------------------------------------------------------------

    def _provision_machines(self) -> None:
        """Install the Debian packages, and create the site's user."""
        release = self._release
        self._console.say(f"Deploying {release['description']} as release {release['id']}.")

        def provision(machine: Machine) -> None:
            staging.provision(machine, self._states[machine.node], self._user_id, self._config)

        with self._console.working("Setting up the machines"):
            on_each(self._machines, provision)

    def _build_release(self) -> None:
        """Build and check the release on every machine, beside the running one."""
        with (
            self._console.working("Preparing the release"),
            missing_files.named_on_failure(self._unbuilt, self._console.warn),
        ):
            installations = staging.install(
                self._machines, self._release_by_node, self._archive, self._packages
            )
            if self._request.machines_only:
                machine_changes.check_installed(installations.values(), self._config)
            self._changes = self._compare_data(installations)
            self._stage(installations)
        missing = missing_files.after_build(self._unbuilt, self._machines, self._release_by_node)
        self._report_missing(missing)
        self._mail_probe.warn_if_unreachable(self._console)

    def _compare_data(self, installations: Mapping[str, Installation]) -> dict[str, DataChanges]:
        """Return what the release changes about the data on each machine, if that is safe."""

        def compare(machine: Machine) -> DataChanges:
            layout = installations[machine.node]["layout"]
            return live_data.compare(machine, layout, self._request.left_behind)

        changes = on_each(self._machines, compare)
        check_has_safe_order(changes.values(), self._request.skipped_nodes)
        added = {alias for change in changes.values() for alias in change.added}
        check_are_migrated(added, self._config)
        return changes

    def _stage(self, installations: Mapping[str, Installation]) -> None:
        config = self._config
        machines = self._machines
        release_by_node = self._release_by_node
        release_id = self._release["id"]
        locations = BackupLocations(machines, installations, self._changes, self._console)
        is_rollback = bool(self._request.release)  # A rollback may be urgent.
        if not is_rollback:
            locations.check_directories_in_use()
        unavailable = locations.unavailable
        staging.stage(
            machines, release_by_node, installations, self._states, unavailable, self._console
        )
        if is_rollback:
            retained.check_staged(machines, release_id, config)
            return
        if self._request.machines_only:
            on_each(machines, lambda item: machine_changes.check_staged(item, release_id, config))
        check = OccupancyCheck(config, self._request, self._console, self._states)
        check.run(machines, self._changes, release_id)
        locations.check_are_shared(config.shared_directories)
        # A restore only has to read the backups.
        if not self._request.raftnodes_only:
            locations.check_remaining(release_by_node)
            staging.choose_caddy(machines, release_by_node, config, self._console)

    def _plan_restarts(self) -> None:
        """Decide which raftnodes must restart, which usually only the built release shows."""
        preflight.decide_restarts(self._machines, self._release_by_node, self._request)
        self._check_skipped_machines()

    # -- Putting the release into service ----------------------------------------------------------

    def _start_raftnodes(self) -> None:
        """Start the raftnodes that are not running, and admit the new machines."""
        self._mixed_versions = MixedVersions(self._machines, self._release["id"], self._console)
        with self._console.working("Preparing the release"):
            self._mixed_versions.prepare(self._request.skipped_nodes)
        self._rollout = Rollout(
            config=self._config,
            console=self._console,
            machines=self._machines,
            states=self._states,
            changes=self._changes,
            release_id=self._release["id"],
            release_by_node=self._release_by_node,
            request=self._request,
        )
        with self._console.working("Starting the raftnodes"):
            joining.start_raftnodes(self._rollout)
        if generated := self._shared.generated:
            self._console.say(
                f"Generated {', '.join(generated)}. These secrets exist only in "
                f"{SitePaths(self._config.name).env_file} on the machines, so save a copy with "
                f"'{COMPUTER.command('secrets')}'."
            )
        if self._request.raftnodes_only:
            self._console.say("The raftnodes are ready. The next step is to restore the data.")

    def _migrate(self) -> None:
        """Migrate once, in a cutover if the running code would fail on the new schema."""
        rollout = self._rollout
        self._record_variables()
        with self._console.working("Planning the migrations"):
            rollout.plan_migrations()
        with self._console.working("Preparing the switch"):
            restarts.check_can_switch(rollout)
            rollout.prepare_proxies()
            rollout.add_databases()
            rollout.import_uploads()
        with self._console.working("Migrating"):
            rollout.migrate()

    def _record_variables(self) -> None:
        by_node = {node: item["environment"] for node, item in self._release_by_node.items()}
        names: set[str] = set()
        for node, installed in self._installed.items():
            if installed:
                names.update(environment.differing_names(installed, by_node[node]))
        self._deployed = DeployedVariables(
            by_node=by_node,
            changed_names=sorted(names.difference(environment.PUBLIC_VARIABLES)),
            is_first_start=preflight.is_first_start(self._machines),
        )

    def _switch_machines(self) -> None:
        """Switch one machine at a time, obtain missing certificates, and check the site."""
        rollout = self._rollout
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
            preflight.recommend_heartbeat(self._shared.variables, self._console)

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
