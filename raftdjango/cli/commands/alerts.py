"""`raftdjango alerts`, which runs the alert service or tests it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.node_client import kept_connections
from raftdjango.cli.arguments import Argument
from raftdjango.cli.operation import Operation
from raftdjango.conf import get_settings
from raftdjango.integration.checks.email_settings import DEVELOPMENT_BACKENDS
from raftdjango.ops.alerts import monitor
from raftdjango.ops.alerts.heartbeat import heartbeat_url, send_heartbeat
from raftdjango.ops.alerts.mail import admin_addresses, send_to_admins
from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context


class Alerts(Operation):
    name = "alerts"
    examples = ("raftdjango alerts --test", "raftdjango alerts --local")
    description = (
        "Watches the site until it is stopped, and emails ADMINS about problems and their end. A "
        "deployed site and a container already run this service. Otherwise, run it on every "
        "member. The machines coordinate, so that each email is normally sent only once."
    )
    arguments = (
        Argument(
            "--test", action="store_true", help="Send a test email and any heartbeat, and exit."
        ),
        Argument(
            "--no-email",
            action="store_true",
            help="Only run the site's checks for the status, the admin and the metrics.",
        ),
    )
    accepts_database = False
    works_with_previous_release = True
    interrupt_message = "This process is no longer sending alerts."

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if not options.test:
            raise UsageError(
                "The site's machines already run the alert service. To send a test email, add "
                "--test."
            )
        super().run_on_site(options, context)

    def run(self) -> None:
        if self.options.test:
            self._test()
            return
        kept_connections.start_keeping()
        monitor.run_forever(self.dialog.warn, sends_email=not self.options.no_email)

    def _test(self) -> None:
        """Try the email and the heartbeat, each even if the other fails."""
        if not admin_addresses() and not heartbeat_url():
            raise OperationAborted(monitor.NOBODY_TO_ALERT)
        failures = []
        for send in (self._send_test_email, self._send_test_heartbeat):
            try:
                send()
            except OperationAborted as error:
                failures.append(str(error))
        if failures:
            raise OperationAborted("\n".join(failures))

    def _send_test_heartbeat(self) -> None:
        if url := heartbeat_url():
            send_heartbeat(url)
            self.dialog.say("A heartbeat was sent.")

    def _send_test_email(self) -> None:
        if not admin_addresses():
            self.dialog.say("No email was sent, because the ADMINS setting is empty.")
            return
        backend = send_to_admins(
            "Test of the cluster's alerts",
            f"Machine {get_settings().node_id} can send alerts to this address.\n",
        )
        if backend.startswith(DEVELOPMENT_BACKENDS):
            raise OperationAborted(
                f"The test email was passed to {backend}, which does not deliver email. Configure "
                "an SMTP server or an email service in the project's settings."
            )
        self.dialog.report({"recipients": admin_addresses(), "backend": backend})
        self.dialog.say(f"A test email was sent to {', '.join(admin_addresses())} with {backend}.")
