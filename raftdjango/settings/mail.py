"""The mail server and the recipients of alerts, in the form that the installed Django expects."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

import django

from raftdjango.settings.arguments import reject, string_list
from raftdjango.settings.namespace import editable

if TYPE_CHECKING:
    from raftdjango.settings.namespace import Namespace

SMTP_BACKEND = "django.core.mail.backends.smtp.EmailBackend"
CONSOLE_BACKEND = "django.core.mail.backends.console.EmailBackend"
DEFAULT_PORTS = {"smtp": 587, "smtps": 465}
TIMEOUT_S = 30
"""By default, Django waits forever for a mail server that does not respond."""
SETTING_BY_OPTION = {
    "host": "EMAIL_HOST",
    "port": "EMAIL_PORT",
    "username": "EMAIL_HOST_USER",
    "password": "EMAIL_HOST_PASSWORD",
    "use_tls": "EMAIL_USE_TLS",
    "use_ssl": "EMAIL_USE_SSL",
    "timeout": "EMAIL_TIMEOUT",
}
REPLACED_BY_MAILERS = {
    *SETTING_BY_OPTION.values(),
    "EMAIL_BACKEND",
    "EMAIL_FILE_PATH",
    "EMAIL_SSL_CERTFILE",
    "EMAIL_SSL_KEYFILE",
}
"""The settings that Django 6.1 does not allow together with `MAILERS`."""


def add_admins(settings: Namespace, alerts: object) -> None:
    """Add the recipients of alerts to `ADMINS`."""
    admins = list(settings.get("ADMINS", ()))
    # Django 6.0 deprecates (name, address) pairs, and does not allow a mix of both forms.
    uses_pairs = not isinstance(admins[0], str) if admins else django.VERSION < (6, 0)
    for address in string_list("alerts", alerts):
        if not re.fullmatch(r"[^@\s,;<>]+@[^@\s,;<>]+", address):
            reject("alerts")
        if address not in [admin[1] if uses_pairs else admin for admin in admins]:
            admins.append((address, address) if uses_pairs else address)
    settings["ADMINS"] = admins


def use_mail_server(settings: Namespace, url: object) -> None:
    """Send the project's email through the SMTP server at a URL, if there is one."""
    uses_mailers = django.VERSION >= (6, 1) and REPLACED_BY_MAILERS.isdisjoint(settings)
    if url is not None:
        options = _parse_url(url)
    elif uses_mailers and _default_mailer(settings) == CONSOLE_BACKEND:
        # `startproject` writes this mailer, which would print password reset links to the journal.
        # Use the server that is the default in earlier versions of Django.
        options = {"host": "localhost"}
    else:
        return
    options["timeout"] = settings.get("EMAIL_TIMEOUT") or TIMEOUT_S
    if uses_mailers:
        editable(settings, "MAILERS")["default"] = {"BACKEND": SMTP_BACKEND, "OPTIONS": options}
    else:
        settings["EMAIL_BACKEND"] = SMTP_BACKEND
        settings.update({SETTING_BY_OPTION[name]: value for name, value in options.items()})


def _default_mailer(settings: Namespace) -> object:
    return settings.get("MAILERS", {}).get("default", {}).get("BACKEND")


def _parse_url(url: object) -> dict[str, Any]:
    try:
        parts = urlsplit(str(url))
        default_port = DEFAULT_PORTS[parts.scheme]
        port = parts.port or default_port
    except (KeyError, ValueError):
        reject("mail")
    if not parts.hostname or any([parts.password, parts.path.strip("/"), parts.query]):
        reject("mail")
    use_ssl = parts.scheme == "smtps" or port == DEFAULT_PORTS["smtps"]
    # A password is never sent unencrypted.
    needs_encryption = bool(parts.username) or port == DEFAULT_PORTS["smtp"]
    return {
        "host": parts.hostname,
        "port": port,
        "username": unquote(parts.username or ""),
        "password": os.environ.get("EMAIL_HOST_PASSWORD", ""),
        "use_tls": needs_encryption and not use_ssl,
        "use_ssl": use_ssl,
    }
