"""System checks for the cluster secret and for settings that are unsafe in production."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import NODE_CHECKS
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.checks.validators import (
    is_loopback,
)
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator


SECRET_BYTES_MIN = 16
GENERATION_HINT = (
    "To generate a secret, run: python -c 'import secrets; print(secrets.token_urlsafe(32))'"
)


@register(Tags.security, NODE_CHECKS)
def check_secret(**kwargs: Any) -> list[CheckMessage]:
    """Report a secret that is missing (E041)."""
    return list(_check_missing_secret(LenientSettings()))


def _check_missing_secret(settings: LenientSettings) -> Iterator[CheckMessage]:
    if settings.secret:
        return
    if "SECRET" in settings.raw and "SECRET" not in settings.valid:
        return  # An invalid value is reported as E003.
    exposed_addresses = [name for name, url in settings.addresses() if not is_loopback(url)]
    if exposed_addresses:
        yield error(
            "E041",
            f"RAFTDJANGO['SECRET'] is missing, but {', '.join(exposed_addresses)} can be reached "
            "from other machines. Without a secret, any of those machines can impersonate a node.",
            "Set SECRET to the same long random string on every node, and load the value from an "
            "environment variable or a file. If your settings already do so, run the command "
            "with the service's environment (the EnvironmentFile in its systemd unit). "
            f"{GENERATION_HINT}",
        )


@register_by_level(Tags.security)
def check_secret_length(**kwargs: Any) -> list[CheckMessage]:
    """Report a secret that is too short to prevent impersonation (W046)."""
    settings = LenientSettings()
    # A fallback must be just as strong, because the nodes accept messages that are signed with it.
    secrets = [*filter(None, [settings.secret]), *settings.valid.get("SECRET_FALLBACKS", [])]
    short = [secret for secret in secrets if len(secret.encode()) < SECRET_BYTES_MIN]
    if not short:
        return []
    # Each step of a rotation lists both secrets, and must not be stopped.
    is_rotating = len(short) < len(secrets)
    is_exposed = not all(is_loopback(url) for _, url in settings.addresses())
    report = error if is_exposed and not is_rotating else warning
    return [
        report(
            "W046",
            f"RAFTDJANGO['SECRET'] or SECRET_FALLBACKS has a secret shorter than "
            f"{SECRET_BYTES_MIN} bytes. Anyone who can connect to a node could find the secret by "
            "brute force.",
            "Use the same long random string on every node. If the cluster is running, see "
            f"'{help_command('guides/security/rotate-the-secret')}'. {GENERATION_HINT}",
        )
    ]


@register(Tags.security, deploy=True)
def check_deployment(**kwargs: Any) -> list[CheckMessage]:
    """Report settings that are not suitable for production (E042, W042, W044, W045)."""
    settings = LenientSettings()
    node_count = len(settings.nodes)
    messages = [*_check_secret_key()]
    if node_count % 2 == 0:
        messages.append(
            warning(
                "W042",
                f"RAFTDJANGO['NODES'] lists an even number of nodes. A {node_count}-node cluster "
                f"tolerates only {(node_count - 1) // 2} node failure(s), the same as a "
                f"{node_count - 1}-node cluster.",
                "Use an odd number of nodes, such as three or five.",
            )
        )
    if settings.secret and settings.secret == _secret_key():
        messages.append(
            warning(
                "W044",
                "RAFTDJANGO['SECRET'] is the same as SECRET_KEY, so a leak of either one "
                "compromises both.",
                f"Set SECRET to a different long random string. {GENERATION_HINT}",
            )
        )
    # A site with DEPLOY has chosen its machines, and every deploy ends with this reminder.
    if node_count == 1 and not deploy_settings().is_set:
        messages.append(
            warning(
                "W045",
                "RAFTDJANGO['NODES'] lists only one node, so the data is not replicated to any "
                "other machine.",
                "List at least three nodes in the argument 'machines' of configure_production() "
                "or in NODES, and use the same list on every machine.",
            )
        )
    return messages


def _secret_key() -> str | bytes:
    try:
        return django_settings.SECRET_KEY
    except ImproperlyConfigured:  # Django raises this error if the key is empty.
        return ""


def _check_secret_key() -> Iterator[CheckMessage]:
    # Django only warns, so a deploy would switch to a release in which nobody can log in.
    if deploy_settings().is_set and not _secret_key():
        yield error(
            "E042",
            "SECRET_KEY is empty, so every request that uses a session or a signature will fail.",
            "Set the environment variable SECRET_KEY, and read it in your settings, as "
            "configure_production() does. A deploy sets that variable on the machines, "
            "and runs these checks there.",
        )
