"""Read the project's email settings to find out how an alert can be sent.

Many projects use an email backend that only queues messages, in the database or in Celery. Such a
backend fails, or accepts the message and never delivers it, just when an alert is needed. There is
no general way to recognize it. So unless the project's backend is known not to queue, the project's
SMTP settings are tried first, and its backend is the last resort.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.conf import settings
from django.core import mail

if TYPE_CHECKING:
    from collections.abc import Callable

SMTP_BACKEND = "django.core.mail.backends.smtp.EmailBackend"
DELIVERING_BACKENDS = (SMTP_BACKEND, "anymail.backends.")
"""Prefixes of the backends that are known to hand a message straight to a mail server."""
DEVELOPMENT_BACKENDS = tuple(
    f"django.core.mail.backends.{name}." for name in ("console", "dummy", "filebased", "locmem")
)


class Route(NamedTuple):
    """One way to send an email."""

    backend: str
    connect: Callable[[], Any]


def find_routes() -> list[Route]:
    """Return the ways to send an alert, in the order in which they are tried."""
    mailers = getattr(mail, "mailers", None)  # Added in Django 6.1.
    if mailers is not None and hasattr(settings, "MAILERS"):
        routes_by_alias = {
            alias: Route(config.get("BACKEND", SMTP_BACKEND), partial(mailers.__getitem__, alias))
            for alias, config in getattr(settings, "MAILERS", {}).items()
        }
        default = routes_by_alias.pop("default", None)
        direct_routes = [
            route
            for route in routes_by_alias.values()
            if route.backend.startswith(DELIVERING_BACKENDS)
        ]
    else:
        default = Route(settings.EMAIL_BACKEND, mail.get_connection)
        direct_routes = [Route(SMTP_BACKEND, partial(mail.get_connection, SMTP_BACKEND))]
    if default is None:
        return direct_routes
    if default.backend.startswith(DELIVERING_BACKENDS + DEVELOPMENT_BACKENDS):
        return [default]
    return [*direct_routes, default]


def default_backend() -> str:
    """Return the path of the backend that sends the project's own email."""
    if _uses_mailers():
        return str(getattr(settings, "MAILERS", {}).get("default", {}).get("BACKEND", SMTP_BACKEND))
    return str(settings.EMAIL_BACKEND)


def uses_default_mail_server() -> bool:
    """Return whether email goes to port 25 of `localhost`, as it does if no server is named."""
    if default_backend() != SMTP_BACKEND:
        return False
    if _uses_mailers():
        options = getattr(settings, "MAILERS", {}).get("default", {}).get("OPTIONS", {})
        return (options.get("host"), options.get("port", 25)) == ("localhost", 25)
    return (settings.EMAIL_HOST, str(settings.EMAIL_PORT)) == ("localhost", "25")


def _uses_mailers() -> bool:
    return hasattr(mail, "mailers") and hasattr(settings, "MAILERS")


def can_email_admins() -> bool:
    """Return whether the settings name administrators and a backend that delivers email."""
    return bool(settings.ADMINS) and any(
        not route.backend.startswith(DEVELOPMENT_BACKENDS) for route in find_routes()
    )
