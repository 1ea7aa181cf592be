"""Warn if the site's alerts would not reach anybody."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.conf import settings

from raftdjango.conf import HEARTBEAT_VARIABLE
from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import mail_server
from raftdjango.integration.checks.email_settings import SMTP_BACKEND, find_routes
from raftdjango.utils.advice import COMPUTER
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine

DEFAULT_SERVER = ("localhost", 25)
"""A system check warns about this server. It may also stand in for a variable that only the
machines have."""


class MailProbe:
    """Tries the mail server from each machine, while the deploy does other work."""

    def __init__(self, machines: Sequence[Machine]) -> None:
        self._machines = machines
        self._server = _find_mail_server()
        if server := self._server:
            on_each(machines, lambda machine: machine.call(mail_server.start_mail_probe, *server))

    def warn_if_unreachable(self, console: Console) -> None:
        """Wait for the results, and name the machines that cannot send alerts."""
        if self._server is None:
            return
        host, port = self._server
        test_command = COMPUTER.command("alerts", "--test")
        errors = on_each(self._machines, lambda item: item.call(mail_server.finish_mail_probe))
        for error in dict.fromkeys(filter(None, errors.values())):
            nodes = ", ".join(node for node in errors if errors[node] == error)
            console.warn(
                f"{nodes}: No alerts can be sent from here, because the mail server {host} cannot "
                f"be reached on port {port} ({error}). Many hosting providers block ports 25, 465 "
                "and 587. Ask yours to open the port, or use another port of your mail service, "
                f"such as 2525. Then deploy, and run '{test_command}'."
            )


def _find_mail_server() -> tuple[str, int] | None:
    """Return the SMTP server that alerts depend on, according to this computer's settings."""
    routes = find_routes() if settings.ADMINS else []
    if not routes or routes[0].backend != SMTP_BACKEND:
        return None
    try:
        backend = routes[0].connect()  # This only creates the object.
        server = (str(backend.host), int(backend.port))
    except Exception:  # The settings may be incomplete without the machines' variables.
        return None
    return server if server[0] and server != DEFAULT_SERVER else None


def recommend_heartbeat(variables: Mapping[str, str], console: Console) -> None:
    """Tell the operator of a single machine how to learn of its failure."""
    if not variables.get(HEARTBEAT_VARIABLE):
        console.say(
            "A single machine cannot alert you while it is down. Create a check at a heartbeat "
            f"service such as Healthchecks.io, export its URL as {HEARTBEAT_VARIABLE}, and run "
            f"'{COMPUTER.command('deploy', '--env', HEARTBEAT_VARIABLE)}'. For details, run "
            f"'{help_command('guides/monitoring')}'."
        )
