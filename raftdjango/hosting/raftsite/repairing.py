"""Run a subcommand that needs the services of its machine to be stopped, such as `recover`.

The services are only paused at first, so they return if the subcommand rejects the request, the
operator declines, or the connection is lost. Once the operator has confirmed a change to the
machine's files, they stay stopped after any failure, because the files may be half changed.

Afterward, the machine starts only if it was running before and is safe to start. A recovery also
starts a machine that `stop` has stopped, because the other machines need it in order to join.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.raftsite.operating import LockedSite
from raftdjango.hosting.raftsite.relay import APPROVED_EVENT, run_raftctl
from raftdjango.hosting.raftsite.site_services import SiteServices
from raftdjango.messages.advice import COMPUTER
from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.hosting.raftsite.session import Session
    from raftdjango.ops.dialog import Dialog


class Repair:
    """One run of a subcommand on the machine that the session selects."""

    def __init__(self, session: Session, arguments: list[str], options: Namespace) -> None:
        """`options` are the parsed `arguments`, which must not include `--yes`."""
        self._session = session
        self._arguments = arguments
        self._name = arguments[0]
        self._options = options
        self._site = LockedSite(session)
        (self._machine,) = self._site.selected
        self._found = self._site.states[self._machine.node]
        self._was_running = self._site.runs_raftnode(self._machine)
        self._services = SiteServices([self._machine], session.console)
        self._is_kept_stopped = False
        self._start_advice = COMPUTER.instruction("start", node=self._machine.node)

    def run(self, dialog: Dialog) -> None:
        if self._found["running_units"]:
            self._confirm()
            drain = self._site.prepare_diversion(self._machine)
            with dialog.working("Stopping the services"):
                self._services.pause_everything(drain=drain)
        events = {APPROVED_EVENT: lambda _: self._keep_stopped()}
        try:
            result = run_raftctl(
                self._session, self._machine, self._arguments, dialog, events=events
            )
            if result.report is not None:
                dialog.report(result.report)
            result.check()
        except (OperationAborted, UsageError) as error:
            if not self._is_kept_stopped:
                self._services.resume()
                raise
            raise OperationAborted(
                f"{error}\nThe services on {self._machine.node} stay stopped, because the command "
                "may have changed some of its files. Fix the cause, and repeat the command. When "
                f"it has succeeded, {self._start_advice}."
            ) from None
        with dialog.working("Starting the services"):
            self._continue_after_success()
        self._site.finish()

    def _say(self, text: str) -> None:
        self._site.say(self._machine, text)

    def _confirm(self) -> None:
        node = self._machine.node
        if self._name == "recover" and self._found["is_raftnode_ready"]:
            raise OperationAborted(
                f"Nothing was changed, because {node} is part of a cluster that accepts writes, so "
                f"there is nothing to recover. For details, {COMPUTER.instruction('status')}."
            )
        question = f"Stop the services on {node} in order to run {self._name}?"
        if outage := self._site.describe_outage(self._machine):
            question = f"{outage} {question}"
        self._session.console.confirm(question)

    def _keep_stopped(self) -> None:
        # Whoever has stopped the raftnode without `stop` expects to start it in the same way.
        if self._was_running:
            self._is_kept_stopped = True
            self._services.keep_stopped()

    def _continue_after_success(self) -> None:
        machine = self._machine
        is_recovered = self._name == "recover" and not self._options.dry_run
        self._site.inspect()
        if is_recovered and (self._was_running or self._found["is_stopped"]):
            self._start_recovered()
        elif self._is_kept_stopped and not self._may_start():
            self._say(f"The services stay stopped. To start them, {self._start_advice}.")
        elif self._is_kept_stopped or self._was_in_service():
            self._site.start([machine], self._found["running_units"])
        else:
            self._services.resume()
            if not self._was_running:
                self._say(f"The raftnode is still stopped. To start it, {self._start_advice}.")

    def _start_recovered(self) -> None:
        if self._options.skip_missing:
            self._say("Starting only the raftnode, so that you can check the data first.")
            self._site.start_raftnodes([self._machine])
        else:
            self._site.start([self._machine])

    def _may_start(self) -> bool:
        """Return whether a cluster is running that can give the machine its data back."""
        # A clone needs its first node, which may not have been cloned yet.
        is_set_aside = self._name == "set-aside"
        return is_set_aside and self._site.has_majority and not self._found["is_stopped"]

    def _was_in_service(self) -> bool:
        return self._found["is_serving"] and self._found["is_raftnode_ready"]
