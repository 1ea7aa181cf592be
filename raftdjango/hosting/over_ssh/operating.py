"""Pause, stop and start a site's services from the developer's computer.

A *pause* ends by itself if the command fails or loses its connection (see `remote/pausing.py`). A
*stop* lasts until the next start or deploy (see `remote/lifecycle.py`).

Even with `--node`, `stop`, `start`, `restart` and the repairs lock and inspect every machine that
they can reach, because only the other machines show whether the site can spare a machine, or
whether a restore holds the site. An unreachable machine does not prevent the work on the others.
But if the operator has selected it, the command fails at the end.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.hosting.deploy import cluster, preflight, restarts
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.hold_text import report_hold
from raftdjango.hosting.deploy.remote import lifecycle, pausing, survey, visitors
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.lifecycle import ServiceState
    from raftdjango.hosting.over_ssh.session import Session


class SiteServices:
    """The services of some machines, whose deploy locks the caller holds."""

    def __init__(self, machines: Sequence[Machine], console: Console) -> None:
        self.machines = machines
        self.paused_workers: dict[str, list[str]] = {}
        """The units that `pause_workers()` has stopped, by node."""
        self.console = console

    def pause_workers(self) -> None:
        """Stop the workers and jobs, and wait until they have finished their work."""
        self.paused_workers = on_each(self.machines, lambda item: item.call(pausing.pause_workers))

    def pause_everything(self, *, drain: bool) -> None:
        """Stop all services except the proxies. If that fails, resume them."""
        try:
            self.pause_workers()
            on_each(
                self.machines, lambda item: item.call(lifecycle.pause_applications, drain=drain)
            )
            # The last request of any machine may need all raftnodes.
            on_each(self.machines, lambda item: item.call(lifecycle.pause_raftnode))
        except OperationAborted:
            self.resume()
            raise

    def keep_stopped(self) -> None:
        """Turn the pause of `pause_everything()` into a stop."""
        on_each(self.machines, lambda machine: machine.call(lifecycle.keep_stopped))

    @contextmanager
    def while_visitors_wait(self) -> Iterator[None]:
        """Give up on a silent machine sooner than usual, for a block that holds requests.

        This fails if a connection has been lost, because that machine's workers are running again.
        """
        # Notice a machine that has failed before any visitor waits.
        on_each(self.machines, lambda machine: machine.call(visitors.is_in_maintenance))
        with ExitStack() as stack:
            for machine in self.machines:
                stack.enter_context(machine.while_visitors_wait())
            yield

    def resume(self) -> None:
        """End the pause without waiting. A machine that is disconnected resumes by itself."""
        connected = [machine for machine in self.machines if machine.is_connected]
        with suppress(OperationAborted):
            on_each(connected, lambda machine: machine.call(pausing.resume_workers))
        self.report_hold()

    def resume_machine(self, machine: Machine) -> None:
        """End one machine's pause, and wait until its services work."""
        machine.call(pausing.resume_and_wait, self.paused_workers[machine.node])

    def report_hold(self) -> None:
        """Show how long visitors have waited, if any requests were held."""
        report_hold(self.machines, self.console)


class LockedSite:
    """The reachable machines of a site, under their deploy locks."""

    def __init__(self, session: Session) -> None:
        self.config = session.config
        self.console = session.console
        session.warns_of_failures = False
        self.machines: list[Machine] = []
        with suppress(OperationAborted):  # The session records the error of each machine.
            self.machines.extend(session.machines(whole_site=True))
        self.selected = [machine for machine in self.machines if machine.node in session.nodes]
        self._errors = [
            f"{node}: {error}" for node, error in session.failures.items() if node in session.nodes
        ]
        if not self.selected:
            raise OperationAborted("\n".join([*self._errors, "Nothing was changed."]))
        self._unreachable = [node for node in session.nodes if node in session.failures]
        if self._unreachable:
            self.console.warn(f"Continuing without {', '.join(self._unreachable)}.")
        self.is_whole_site = len(session.nodes) == len(self.config.nodes)
        preflight.lock(self.machines)
        self.states: dict[str, ServiceState] = {}
        self.inspect()

    def inspect(self) -> None:
        """Update `states`. A machine whose connection has been lost no longer counts."""
        self.machines = [machine for machine in self.machines if machine.is_connected]
        self.states = on_each(self.machines, lambda machine: machine.call(lifecycle.get_state))

    def say(self, machine: Machine, text: str) -> None:
        self.console.say(f"{machine.node}: {text}")

    @contextmanager
    def collecting_error(self, machine: Machine) -> Iterator[None]:
        """Save a machine's error for `finish()`, so that the command continues with the others."""
        try:
            yield
        except OperationAborted as error:
            self._errors.append(f"{machine.node}: {error}")

    def finish(self, undone: str = "") -> None:
        """Raise `OperationAborted` unless the command has succeeded on all selected machines."""
        lines = list(self._errors)
        if self._unreachable and undone:
            lines.append(f"The services on {', '.join(self._unreachable)} were not {undone}.")
        if lines:
            raise OperationAborted("\n".join(lines))

    # -- What the site can spare -------------------------------------------------------------------

    @property
    def has_majority(self) -> bool:
        return any(state["is_raftnode_ready"] for state in self.states.values())

    def runs_raftnode(self, machine: Machine) -> bool:
        return machine.site.raftnode_unit in self.states[machine.node]["running_units"]

    def is_covered(self, machine: Machine) -> bool:
        """Return whether another machine serves visitors."""
        return any(self.states[node]["is_serving"] for node in self.states.keys() - {machine.node})

    def is_needed_for_writes(self, machine: Machine) -> bool:
        """Return whether the cluster accepts writes, but would not without this machine."""
        ready = [item for item in self.machines if self.states[item.node]["is_raftnode_ready"]]
        if not ready or not self.runs_raftnode(machine):
            return False
        with errors_of(ready[0].node):
            statuses = ready[0].call(lifecycle.get_statuses)
        return cluster.restart_problem(statuses, machine.node) is not None

    def describe_outage(self, machine: Machine) -> str | None:
        """Return what visitors would notice if the machine were stopped."""
        if self.states[machine.node]["is_serving"] and not self.is_covered(machine):
            return f"Only {machine.node} is serving visitors, so the site will be unavailable."
        if self.is_needed_for_writes(machine):
            return f"The majority needs {machine.node}, so the site will accept no writes."
        return None

    def prepare_diversion(self, machine: Machine) -> bool:
        """Wait until other machines can take the visitors, and return whether to drain."""
        drain = self.is_covered(machine) and machine.call(visitors.must_drain, None)
        if drain:
            restarts.wait_for_readmission(self.config, self.machines, machine)
        return drain

    # -- Starting ----------------------------------------------------------------------------------

    def start(self, machines: Sequence[Machine], units: list[str] | None = None) -> None:
        """Start the given units, or all of them, unless a cutover or a restore forbids that."""
        expects_majority = self._launch_raftnodes(machines)
        site_hold = self._find_site_hold()

        def start_one(machine: Machine) -> None:
            with self.collecting_error(machine):
                is_ready = machine.call(
                    lifecycle.start_applications,
                    units,
                    expects_majority=expects_majority,
                    is_site_held=site_hold is not None,
                )
                hold = self.states[machine.node]["hold"] or site_hold
                self.report_start(machine, hold, is_ready=is_ready)

        on_each(machines, start_one)

    def start_raftnodes(self, machines: Sequence[Machine]) -> None:
        """Start only the raftnodes. A stopped machine remains in maintenance."""
        expects_majority = self._launch_raftnodes(machines)

        def wait(machine: Machine) -> None:
            with self.collecting_error(machine):
                machine.call(lifecycle.wait_for_raftnode, expects_majority=expects_majority)
                advice = COMPUTER.instruction("start", node=machine.node)
                self.say(machine, f"The raftnode is running. To start the site too, {advice}.")

        on_each(machines, wait)

    def _launch_raftnodes(self, machines: Sequence[Machine]) -> bool:
        """Start the raftnodes, and return whether a majority of them is running now.

        The empty raftnodes come last, because they form a new cluster if they find no other.
        """

        def start_one(machine: Machine) -> None:
            with suppress(OperationAborted):  # The next step tries again, and reports the error.
                machine.call(lifecycle.start_raftnode)

        empty = [machine for machine in machines if not self.states[machine.node]["has_data"]]
        on_each([machine for machine in machines if machine not in empty], start_one)
        if empty and self._could_form_second_cluster():
            self.console.confirm(
                f"A database is missing on {node_names(empty)}, and no machine that has all "
                "databases is known to be running. If a majority of the machines start without a "
                "database, they form a new, empty cluster for it. Start anyway?"
            )
        on_each(empty, start_one)
        return self._count_raftnodes(self.machines) >= majority(len(self.config.nodes))

    def _count_raftnodes(self, machines: Sequence[Machine]) -> int:
        return sum(on_each(machines, lambda item: item.call(survey.is_raftnode_running)).values())

    def _could_form_second_cluster(self) -> bool:
        with_data = [item for item in self.machines if self.states[item.node]["has_data"]]
        if self._count_raftnodes(with_data):
            return False
        return bool(with_data) or len(self.machines) < len(self.config.nodes)

    def _find_site_hold(self) -> str | None:
        """Return why no machine may run code. A stopped machine may have missed that decision."""
        if any(state["is_serving"] for state in self.states.values()):
            return None
        return next(filter(None, (state["hold"] for state in self.states.values())), None)

    def report_start(self, machine: Machine, hold: str | None, *, is_ready: bool) -> None:
        """Say that a machine has been started, or raise `OperationAborted` if it is held."""
        if hold:
            raise OperationAborted(
                "The raftnode is running, but the web server and the workers were not started, "
                f"because a cutover or a restore has taken the site out of service.\n{hold}"
            )
        self.say(machine, "The services are running.")
        if not is_ready:
            self.console.warn(
                f"{machine.node}: The raftnode is not ready, so this machine accepts no writes "
                f"yet. For the reason, {COMPUTER.instruction('status')}."
            )


def node_names(machines: Iterable[Machine]) -> str:
    """Return the ids of some machines, for a message."""
    return ", ".join(machine.node for machine in machines)
