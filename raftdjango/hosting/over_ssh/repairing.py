"""Run a command that needs the services of its machine to be stopped, such as `recover`.

The services are only paused at first, so they return if the command rejects the request, the
operator declines, or the connection is lost. Once the operator has confirmed a change to the
machine's files, they stay stopped after any failure, because the files may be half changed.

Afterward, the machine starts only if it was running before and is safe to start. A recovery also
starts a machine that `stop` has stopped, because the other machines need it in order to join.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.over_ssh.operating import LockedSite, SiteServices
from raftdjango.hosting.over_ssh.relay import APPROVED_EVENT
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable

    from raftdjango.hosting.over_ssh.relay import EventHandlers
    from raftdjango.hosting.over_ssh.session import Session
    from raftdjango.ops.dialog import Dialog


class Repair:
    """One run of a command on the machine that the session selects."""

    def __init__(self, session: Session, name: str, options: Namespace) -> None:
        self._session = session
        self._name = name
        self._options = options
        self._site = LockedSite(session)
        (self.machine,) = self._site.selected
        self._found = self._site.states[self.machine.node]
        self._was_running = self._site.runs_raftnode(self.machine)
        self._services = SiteServices([self.machine], session.console)
        self._is_kept_stopped = False
        self._start_advice = COMPUTER.instruction("start", node=self.machine.node)

    def run(self, dialog: Dialog, send: Callable[[EventHandlers], None]) -> None:
        """Stop the services, and call `send()` to run the command on the machine."""
        if self._found["running_units"]:
            self._confirm()
            drain = self._site.prepare_diversion(self.machine)
            with dialog.working("Stopping the services"):
                self._services.pause_everything(drain=drain)
        try:
            send({APPROVED_EVENT: lambda _: self._keep_stopped()})
        except (OperationAborted, UsageError) as error:
            if not self._is_kept_stopped:
                self._services.resume()
                raise
            raise OperationAborted(
                f"{error}\nThe services on {self.machine.node} stay stopped, because the command "
                "may have changed some of its files. Fix the cause, and repeat the command. When "
                f"it has succeeded, {self._start_advice}."
            ) from None
        with dialog.working("Starting the services"):
            self._continue_after_success()
        self._site.finish()

    def _say(self, text: str) -> None:
        self._site.say(self.machine, text)

    def _confirm(self) -> None:
        node = self.machine.node
        if self._name == "recover" and self._found["is_raftnode_ready"]:
            raise OperationAborted(
                f"Nothing was changed, because {node} is part of a cluster that accepts writes, so "
                f"there is nothing to recover. For details, {COMPUTER.instruction('status')}."
            )
        question = f"Stop the services on {node} in order to run {self._name}?"
        if outage := self._site.describe_outage(self.machine):
            question = f"{outage} {question}"
        self._session.console.confirm(question)

    def _keep_stopped(self) -> None:
        # Whoever has stopped the raftnode without `stop` expects to start it in the same way.
        if self._was_running:
            self._is_kept_stopped = True
            self._services.keep_stopped()

    def _continue_after_success(self) -> None:
        machine = self.machine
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
            self._site.start_raftnodes([self.machine])
        else:
            self._site.start([self.machine])

    def _may_start(self) -> bool:
        """Return whether a cluster is running that can give the machine its data back."""
        # A clone needs its first node, which may not have been cloned yet.
        is_set_aside = self._name == "set-aside"
        return is_set_aside and self._site.has_majority and not self._found["is_stopped"]

    def _was_in_service(self) -> bool:
        return self._found["is_serving"] and self._found["is_raftnode_ready"]
