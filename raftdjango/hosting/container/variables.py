"""Catch the variables that a template or a file has left blank, or that have kept their quotes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import NODE_ID_VARIABLE
from raftdjango.hosting.container.supervisor import log
from raftdjango.hosting.container.user import USER_VARIABLE
from raftdjango.ops.errors import UsageError
from raftdjango.settings import containers

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

BLANK_MEANINGS = {
    containers.DOMAIN_VARIABLE: "production's domain from the settings",
    containers.BACKUPS_VARIABLE: "production's location for backups from the settings",
    containers.PEERS_VARIABLE: "a single node, or the machines in the settings",
    NODE_ID_VARIABLE: "the default id for this node",
    USER_VARIABLE: "the user who starts the container, usually root, to run the site",
}
"""What each variable selects if it is blank. Any other variable is harmless in that case."""
SECRETS = ("SECRET_KEY", "RAFTDJANGO_SECRET", "MONITORING_TOKEN", "EMAIL_HOST_PASSWORD")
CREDENTIAL_PREFIXES = ("AWS_", "AZURE_", "GOOGLE_")


def check_variables(environment: Mapping[str, str]) -> None:
    """Raise `UsageError` if a variable has a mistake, and log any secrets that have quotes."""
    if mistakes := list(_find_mistakes(environment)):
        raise UsageError("\n".join(["The site was not started.", *mistakes]))
    for text in _find_quoted_secrets(environment):
        log(f"Warning: {text}")


def _find_mistakes(environment: Mapping[str, str]) -> Iterator[str]:
    for name, value in sorted(environment.items()):
        if name in BLANK_MEANINGS and not value.replace(",", " ").strip():
            yield (
                f"{name} is set but blank, which selects {BLANK_MEANINGS[name]}. Give the "
                "variable a value, or remove it if that is what you want."
            )
        is_switch = name.startswith("RAFTDJANGO_") and name not in SECRETS
        if is_switch and (text := containers.describe_quotes(name, value)):
            yield text


def _find_quoted_secrets(environment: Mapping[str, str]) -> Iterator[str]:
    """These are never errors, because a site that is being restored needs its exact secrets."""
    for name, value in sorted(environment.items()):
        is_secret = name in SECRETS or name.startswith(CREDENTIAL_PREFIXES)
        if is_secret and containers.describe_quotes(name, value):
            yield (
                f"The value of {name} includes its quotes. Remove them, unless the site has "
                "already been using that exact value."
            )
