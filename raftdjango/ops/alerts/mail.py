"""Send an email to `ADMINS` while the database and the task queue may be unavailable."""

from __future__ import annotations

import errno
import socket
import ssl
from contextlib import ExitStack
from dataclasses import dataclass
from typing import NoReturn

from django.conf import settings
from django.core import mail
from django.core.mail.backends import smtp
from django.db import connections

from raftdjango.integration.checks.email_settings import Route, find_routes
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.parallel import start_threads
from raftdjango.utils.manual import help_command

SOCKET_TIMEOUT_S = 20
SEND_TIMEOUT_S = 60
LOCAL_HOSTS = {"localhost", "127.0.0.1", "::1"}
SYMPTOMS = {
    errno.ECONNREFUSED: "was refused",
    errno.ECONNRESET: "was reset",
    errno.ENETUNREACH: "found no route",
    errno.EHOSTUNREACH: "found no route",
    # If the server also has an IPv6 address, Python reports only the last attempt's error.
    errno.EADDRNOTAVAIL: "found no route",
    errno.EAFNOSUPPORT: "found no route",
    errno.EACCES: "was denied",
    errno.EPERM: "was denied",
}
"""The ways in which a firewall makes a connection fail, apart from a timeout."""


def admin_addresses() -> list[str]:
    """Return the addresses in `ADMINS`, whose items are pairs in Django 5.2 and strings later."""
    return [
        str(admin[1] if isinstance(admin, list | tuple) else admin) for admin in settings.ADMINS
    ]


def send_to_admins(subject: str, body: str) -> str:
    """Send an email and return the backend that accepted it, or raise `OperationAborted`."""
    message = mail.EmailMessage(
        subject=f"{settings.EMAIL_SUBJECT_PREFIX}{subject}",
        # A problem's text may contain a file name that is not valid UTF-8.
        body=body.encode(errors="backslashreplace").decode(),
        from_email=settings.SERVER_EMAIL,
        to=admin_addresses(),
    )
    failures = []
    advice = "Check the project's email settings and the mail server."
    for route in find_routes():
        attempt = _Attempt(route)
        # Use a thread, because a third-party backend may block forever.
        (result,) = start_threads(attempt.send, [message])
        try:
            result.result(SEND_TIMEOUT_S)
        except Exception as error:  # Email backends have no common exception class.
            failures.append(f"{route.backend} failed with {error!r}.")
            if server := attempt.unreached_server:
                advice = _explain_connection_error(*server, error) or advice
        else:
            return route.backend
    raise OperationAborted(" ".join(["The email to ADMINS could not be sent.", *failures, advice]))


@dataclass
class _Attempt:
    """Sends a message through one route."""

    route: Route
    unreached_server: tuple[str, int] | None = None
    """The host and the port of the SMTP server, until the connection has been set up."""

    def send(self, message: mail.EmailMessage) -> None:
        with ExitStack() as stack:
            stack.callback(connections.close_all)
            # A message that is queued in the database would count as sent, and would silence the
            # other machines. These connections belong to the current thread.
            for database in connections.all():
                stack.enter_context(database.execute_wrapper(_reject_query))
            backend = self.route.connect()
            if isinstance(backend, smtp.EmailBackend):
                backend.timeout = backend.timeout or SOCKET_TIMEOUT_S
                self.unreached_server = (backend.host, backend.port)
                stack.enter_context(backend)
                self.unreached_server = None
            if backend.send_messages([message]) == 0:
                raise OperationAborted("The backend did not accept the message.")


def _explain_connection_error(host: str, port: int, error: Exception) -> str | None:
    """Return the likely cause and the remedy, or None if the network is not at fault."""
    if isinstance(error, socket.gaierror):
        return f"The mail server's name {host!r} could not be resolved. Check that name and DNS."
    symptom = _find_symptom(error)
    if symptom is None:
        return None
    failure = f"The connection to the mail server at {host}, port {port}, {symptom}."
    if host in LOCAL_HOSTS:
        return (
            f"{failure} That address is this machine or container itself. If it runs no mail "
            "server, name your mail server in the argument 'mail' of configure_production()."
        )
    return (
        f"{failure} If that server works from your own computer, your hosting provider probably "
        "blocks outgoing SMTP. Use another port of your mail service, such as 2525, or an email "
        f"backend that uses HTTPS. For the steps, run: {help_command('guides/monitoring')}"
    )


def _find_symptom(error: Exception) -> str | None:
    # smtplib wraps an error that occurs while it waits for the server's greeting.
    for cause in (error, error.__context__):
        if isinstance(cause, TimeoutError):
            return "timed out"
        if isinstance(cause, ssl.SSLError):  # Its `errno` is a code of OpenSSL.
            return None
        if isinstance(cause, OSError) and cause.errno in SYMPTOMS:
            return SYMPTOMS[cause.errno]
    return None


def _reject_query(*args: object) -> NoReturn:
    raise OperationAborted("Alerts cannot use an email backend that needs the database.")
