"""Offer to save a new site's secrets, which would otherwise be lost with its machines."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.raftsite import downloads
from raftdjango.ops.errors import OperationAborted
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console


def offer_to_save_secrets(
    config: Config, console: Console, variables_by_node: dict[str, dict[str, str]]
) -> None:
    """Save the secrets if the operator agrees. A failure does not fail the deploy."""
    reason = "You need the site's secrets to rebuild it after losing all machines."
    try:
        if console.offer(f"{reason} Save them in {downloads.default_secrets_path(config)}?"):
            downloads.save_secrets(config, console, variables_by_node)
            return
    except (OperationAborted, OSError) as error:
        console.warn(f"The site is running, but its secrets could not be saved: {error}")
    console.warn(f"To save the site's secrets on your computer, run: {site_command('secrets')}")
