"""Switch all machines at once, because the running code would fail on the new schema.

1. Stop the workers and jobs on every machine. The site keeps serving, and tasks wait in the queue.
   Then load the process that will migrate.
2. Have every proxy hold new requests, and stop the web servers.
3. On one machine, record a restore point for each database, and migrate.
4. Start the code that fits on every machine, and release the requests.
5. Start the workers.

A step begins only when the previous step has succeeded on all machines. Any failure leads straight
to step 4, where the previous code starts again if it still fits. A machine that loses contact with
this computer performs steps 4 and 5 by itself (see `remote/watchdog.py`). Nothing is ever restored
or reversed automatically, so if no code fits, visitors get the maintenance page.
"""

from __future__ import annotations

import secrets
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS

from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.hold_text import report_hold
from raftdjango.hosting.deploy.remote import cutover, cutover_command, releases
from raftdjango.hosting.deploy.remote.cutover_command import Fit
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.migration_plan import MigrationPlan
    from raftdjango.hosting.deploy.remote.cutover_command import CutoverJob, CutoverResult
    from raftdjango.hosting.deploy.remote.records import Release


def end_interrupted(machines: Sequence[Machine], console: Console, *, is_required: bool) -> bool:
    """End an earlier cutover or restore, whose watchdogs cannot act while we have the lock.

    That needs a working cluster. If `is_required` is false, a cutover may stay unfinished.
    Return whether any machine had such a cutover.
    """

    def end(machine: Machine) -> None:
        try:
            machine.call(cutover.recover)
        except OperationAborted as error:
            if is_required and machine.call(cutover.is_unfinished):
                raise
            console.warn(f"{machine.node}: {error}")

    is_unfinished = on_each(machines, lambda machine: machine.call(cutover.is_unfinished))
    on_each([machine for machine in machines if is_unfinished[machine.node]], end)
    return any(is_unfinished.values())


def other_releases(machines: Sequence[Machine], release_id: str) -> list[str]:
    """Return all other releases that a machine might run, even if it is not among `machines`."""

    def known_releases(machine: Machine) -> set[str]:
        return {*machine.call(releases.history), *machine.call(releases.by_importance)}

    return sorted(set().union(*on_each(machines, known_releases).values()) - {release_id})


def migrate_commands(config: Config) -> list[list[str]]:
    """Return the management commands that apply a release's migrations."""
    command = ["migrate", "--no-input"]
    # Without --database, `migrate` also covers the shards.
    return [
        command if alias == DEFAULT_DB_ALIAS else [*command, f"--database={alias}"]
        for alias in config.migrate
    ]


def make_job(
    machines: Sequence[Machine], release_id: str, plan: MigrationPlan, commands: list[list[str]]
) -> CutoverJob:
    """Return the job of a new cutover to the given release."""
    with errors_of(machines[0].node):
        build = machines[0].call(releases.find_build, release_id)
    assert build is not None
    return {
        "id": f"cutover-{secrets.token_hex(6)}",
        "release": release_id,
        "steps": plan.steps,
        "reversal": plan.reversal,
        "commands": commands,
        "aliases": list(build["layout"]["groups"]),
        "retired": other_releases(machines, release_id),
    }


@dataclass
class Cutover:
    """One cutover, from the deploy's point of view."""

    job: CutoverJob
    console: Console
    machines: Sequence[Machine]
    """The machines that have application processes."""
    migrating_machine: Machine
    release_by_node: Mapping[str, Release]
    changes: Mapping[str, DataChanges]
    hold_s: int
    finish_s: int
    _errors: list[str] = field(default_factory=list)
    _fit_by_node: dict[str, Fit | None] = field(default_factory=dict)

    def run(self) -> None:
        """Perform the cutover. Raise `OperationAborted` unless all machines run the new code."""
        self.console.say("Stopping the workers.")
        with self._collecting_errors():
            on_each(self.machines, lambda machine: machine.call(cutover.begin, self.job))
            with errors_of(self.migrating_machine.node):
                self.migrating_machine.call(cutover_command.preload, self.job)
            # This comes last, because a changed value reloads the proxy, which closes WebSockets.
            on_each(self.machines, lambda item: item.call(cutover.set_hold_time, self.hold_s))

        with ExitStack() as stack:
            for machine in {*self.machines, self.migrating_machine}:
                stack.enter_context(machine.while_visitors_wait())
            result = self._hold_and_migrate()
            with self._collecting_errors():
                on_each(self._connected_machines(), lambda machine: self._resume(machine, result))

        with self._collecting_errors():
            on_each(self._connected_machines(), lambda machine: machine.call(cutover.finish))
        # The proxies log a request when it ends, so the held requests need some time to appear.
        report_hold(self.machines, self.console)
        if self._errors:
            raise OperationAborted("\n".join([*self._errors, *self._describe_state()]))
        for machine in self.machines:
            self.changes[machine.node].imports = {}

    def _hold_and_migrate(self) -> CutoverResult | None:
        """Return the result, or None if each machine must ask the databases for it."""
        if not self._errors:
            self.console.say("Holding requests.")
            with self._collecting_errors():
                on_each(self.machines, self._hold)
        if self._errors:
            return {"fit": Fit.PREVIOUS, "restore_points": {}}
        with self._collecting_errors(), errors_of(self.migrating_machine.node):
            result = self.migrating_machine.call(cutover_command.migrate, self.job)
            if result["fit"] != Fit.NEW:
                raise OperationAborted("'migrate' succeeded, but it did not follow the plan.")
            self.console.say(f"Starting release {self.job['release']}.")
            return result
        return None

    def _hold(self, machine: Machine) -> None:
        uploads = self.changes[machine.node].imports
        machine.call(cutover.hold, self.release_by_node[machine.node], uploads, self.finish_s)

    def _resume(self, machine: Machine, result: CutoverResult | None) -> None:
        if (
            result
            and result["fit"] == Fit.NEW
            and not machine.call(
                cutover_command.has_applied, self.job["release"], result["indexes"]
            )
        ):
            # The machine is still applying the migrations. Asking its databases waits for that.
            result = None
        self._fit_by_node[machine.node] = machine.call(cutover.resume, result) or Fit.PREVIOUS

    def _connected_machines(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.is_connected]

    @contextmanager
    def _collecting_errors(self) -> Iterator[None]:
        try:
            yield
        except OperationAborted as error:
            self._errors.append(str(error))

    def _describe_state(self) -> list[str]:
        sentences = []
        for fit in (Fit.NEW, Fit.PREVIOUS):
            nodes = sorted(node for node, value in self._fit_by_node.items() if value == fit)
            if nodes:
                sentences.append(f"The {fit} release is serving visitors on {', '.join(nodes)}.")
        if lost := [machine.node for machine in self.machines if not machine.is_connected]:
            sentences.append(
                f"The cutover will end by itself on {', '.join(lost)}, even after a reboot."
            )
        if self._fit_by_node:
            sentences.append("Fix the cause, and deploy again.")
        return sentences
