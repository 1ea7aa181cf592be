"""`raftdjango stop`, `start` and `restart`: decide which machines to act on, and what to ask.

From the developer's computer, they act on deployed machines. On a node, they act on its container.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.cli.arguments import YES, Argument
from raftdjango.cli.command import Command
from raftdjango.hosting.container import operating as container
from raftdjango.hosting.deploy.remote import lifecycle, pausing, probes
from raftdjango.hosting.deploy.rollout_context import wait_until
from raftdjango.hosting.over_ssh.operating import LockedSite, SiteServices, node_names
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.utils.advice import COMPUTER, CONTAINER

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Sequence

    from raftdjango.cli.context import Context
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.ops.dialog import Dialog


class Stop(Command):
    name = "stop"
    examples = ("raftdjango stop", "raftdjango stop --node n2")
    description = (
        "Stops the services of the whole site, or of one machine. Running tasks and jobs finish "
        "first. Visitors are passed to another machine, or get the maintenance page. The command "
        "asks before it stops the whole site, or a machine that the site cannot spare.\n\n"
        "The services stay stopped after a reboot, until you start them or deploy. In a container, "
        "the command stops that container's services until you start them or restart the container."
    )
    arguments = (YES,)
    needs_settings = False
    interrupt_message = "A machine that has not finished stopping will start its services again."

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        site = LockedSite(context.session)
        drain = False
        node = None
        if site.is_whole_site:
            if any(state["running_units"] for state in site.states.values()):
                site.console.confirm("The site will be unavailable until you start it. Stop it?")
        else:
            (machine,) = site.selected
            node = machine.node
            if outage := site.describe_outage(machine):
                site.console.confirm(f"{outage} Stop {node}?")
            drain = site.prepare_diversion(machine)
        services = SiteServices(site.selected, site.console)
        with site.console.working("Stopping the services"):
            services.pause_everything(drain=drain)
            services.keep_stopped()
        site.console.say(
            f"The services on {node_names(site.selected)} are stopped, and stay stopped after a "
            f"reboot. To start them, {COMPUTER.instruction('start', node=node)}. A deploy also "
            "starts them."
        )
        site.finish("stopped")

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        container.stop(dialog)


class Start(Command):
    name = "start"
    examples = ("raftdjango start", "raftdjango start --node n2")
    description = (
        "Starts the services that are not running, and waits until they work. If a failed cutover "
        "or an incomplete restore has taken the site out of service, it starts no web server or "
        "worker, and says how to continue."
    )
    arguments = (
        Argument(
            "--raftnodes-only",
            action="store_true",
            help="Start only the raftnodes, for management commands on a site that stays stopped.",
        ),
        YES,
    )
    needs_settings = False
    interrupt_message = "Some machines may not have been started."

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        site = LockedSite(context.session)
        with site.console.working("Starting the services"):
            if options.raftnodes_only:
                site.start_raftnodes(site.selected)
            else:
                site.start(site.selected)
        site.finish("started")

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        if options.raftnodes_only:
            raise UsageError(
                "--raftnodes-only is for deployed sites. In a container whose services are "
                f"stopped, {CONTAINER.instruction('manage', 'raftnode')} instead."
            )
        container.start(dialog)


class Restart(Command):
    name = "restart"
    examples = ("raftdjango restart", "raftdjango restart --node n2")
    description = (
        "Restarts all services on one machine at a time, while the other machines serve the "
        "visitors. Running tasks and jobs finish first. The command asks before a restart that "
        "could make requests fail, and does not continue if a working machine fails to come "
        "back.\n\n"
        "A machine that you have stopped stays stopped, unless all selected machines are stopped."
    )
    arguments = (YES,)
    needs_settings = False
    interrupt_message = "A machine that has begun to restart will finish by itself."

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        site = LockedSite(context.session)
        stopped = [machine for machine in site.selected if site.states[machine.node]["is_stopped"]]
        with site.console.working("Restarting the services"):
            if stopped == site.selected:
                site.start(stopped)
            else:
                for machine in stopped:
                    advice = COMPUTER.instruction("start", node=machine.node)
                    site.say(machine, f"This machine stays stopped. To start it, {advice}.")
                _RollingRestart(site).run([item for item in site.selected if item not in stopped])
        site.finish("restarted")

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        container.restart(dialog)


class _RollingRestart:
    """Restarts one machine at a time, and stops if that breaks a machine that was working."""

    def __init__(self, site: LockedSite) -> None:
        self._site = site
        self._accepts_outage = False

    def run(self, machines: Sequence[Machine]) -> None:
        site = self._site
        # Restarting a broken machine costs nothing, and may let the site spare the others.
        works = {item: self._works(item) for item in machines}
        pending = sorted(machines, key=works.__getitem__)
        for position, machine in enumerate(pending):
            self._confirm_outage(machine)
            has_succeeded = False
            with site.collecting_error(machine):
                self._restart(machine)
                has_succeeded = True
            if works[machine] and not has_succeeded:
                if rest := pending[position + 1 :]:
                    site.console.warn(f"The services on {node_names(rest)} were not restarted.")
                return
            site.inspect()

    def _works(self, machine: Machine) -> bool:
        state = self._site.states[machine.node]
        return state["is_serving"] and state["is_raftnode_ready"]

    def _confirm_outage(self, machine: Machine) -> None:
        site = self._site
        if self._accepts_outage:
            return
        # A machine that has just restarted needs a moment until it counts as in sync.
        ready_count = sum(state["is_raftnode_ready"] for state in site.states.values())
        if ready_count > majority(len(site.config.nodes)):
            with suppress(OperationAborted):
                wait_until(lambda: self._describe_outage(machine), "")
                return
        if outage := self._describe_outage(machine):
            site.console.confirm(f"{outage} Restart anyway?")
            self._accepts_outage = True

    def _describe_outage(self, machine: Machine) -> str | None:
        site = self._site
        # With the proxy, the requests for a machine that has no peer wait in its socket.
        is_alone = site.states[machine.node]["is_serving"] and not site.is_covered(machine)
        if is_alone and not machine.call(probes.uses_proxy):
            return f"Only {machine.node} is serving visitors, so requests will fail for a while."
        if len(site.config.nodes) > 1 and site.is_needed_for_writes(machine):
            return f"The majority needs {machine.node}, so writes may fail while it restarts."
        return None

    def _restart(self, machine: Machine) -> None:
        site = self._site
        services = SiteServices([machine], site.console)
        drain = site.prepare_diversion(machine)
        try:
            machine.call(pausing.pause_workers)
            is_ready = machine.call(
                lifecycle.restart, drain=drain, expects_majority=site.has_majority
            )
        except OperationAborted:
            services.resume()
            raise
        site.report_start(machine, site.states[machine.node]["hold"], is_ready=is_ready)
