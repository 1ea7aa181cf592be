"""Checks the secret, and the settings that matter in production."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import error, warning
from raftdjango.checks.validators import (
    is_loopback,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


SECRET_BYTES_MIN = 16
HOW_TO_MAKE_ONE = "python -c 'import secrets; print(secrets.token_urlsafe(32))'"


@register(Tags.security)
def check_secret(**kwargs: Any) -> list[CheckMessage]:
    """Report a missing or short secret, which lets other machines pose as nodes (E041, W046)."""
    settings = LenientSettings()
    return [*_check_missing(settings), *_check_short(settings)]


def _check_missing(settings: LenientSettings) -> Iterator[CheckMessage]:
    if settings.secret or ("SECRET" in settings.raw and "SECRET" not in settings.valid):
        return
    open_to_others = [where for where, url in settings.addresses() if not is_loopback(url)]
    if open_to_others:
        yield error(
            "E041",
            f"RAFTDJANGO['SECRET'] is missing, and {', '.join(open_to_others)} can be reached "
            "from other machines: any of them could pretend to be a node.",
            "Set SECRET to the same long random text on every node, from the environment or a "
            "file. If your settings take it from there already, this process lacks the service's "
            f"environment (EnvironmentFile of its unit). To make one: {HOW_TO_MAKE_ONE}",
        )


def _check_short(settings: LenientSettings) -> Iterator[CheckMessage]:
    secrets = {
        "SECRET": [settings.secret] if settings.secret else [],
        # Nodes also accept messages that are signed with a fallback.
        "SECRET_FALLBACKS": settings.valid.get("SECRET_FALLBACKS", []),
    }
    for key, values in secrets.items():
        if any(len(value.encode()) < SECRET_BYTES_MIN for value in values):
            yield warning(
                "W046",
                f"RAFTDJANGO[{key!r}] has a secret of less than {SECRET_BYTES_MIN} bytes: one "
                "signed message is enough to try all such secrets out.",
                f"Set long random text, the same on every node: {HOW_TO_MAKE_ONE}",
            )


@register(Tags.security, deploy=True)
def check_deployment(**kwargs: Any) -> list[CheckMessage]:
    """Warn of settings that are right for development and wrong in production (W041-W045)."""
    settings = LenientSettings()
    found = []
    unencrypted = [
        where
        for where, url in settings.addresses()
        if url.startswith("http:") and not is_loopback(url)
    ]
    if unencrypted:
        found.append(
            warning(
                "W041",
                f"Nodes talk over plain HTTP: {', '.join(unencrypted)}. Messages are signed, not "
                "secret.",
                "Keep the nodes' addresses on a private network, or use https addresses with "
                "CERT_FILE. To make certificates: manage.py raftcerts.",
            )
        )
    if len(settings.nodes) % 2 == 0:
        count = len(settings.nodes)
        found.append(
            warning(
                "W042",
                f"RAFTDJANGO['NODES'] has {count} nodes: {count} survive the loss of "
                f"{(count - 1) // 2}, as {count - 1} would.",
                "Have an odd number of nodes: three, or five.",
            )
        )
    if django_settings.DEBUG:
        found.append(
            warning(
                "W043",
                "DEBUG is on: each process keeps every query it makes, and error pages show data.",
                "Set DEBUG = False on every node.",
            )
        )
    if settings.secret and settings.secret == django_settings.SECRET_KEY:
        found.append(
            warning(
                "W044",
                "RAFTDJANGO['SECRET'] is the same as SECRET_KEY: with the one, both are lost.",
                f"Set it to long random text of its own: {HOW_TO_MAKE_ONE}",
            )
        )
    if len(settings.nodes) == 1:
        found.append(
            warning(
                "W045",
                "RAFTDJANGO['NODES'] has one node: nothing is on a second machine.",
                "List three nodes or more, the same on every machine.",
            )
        )
    return found
