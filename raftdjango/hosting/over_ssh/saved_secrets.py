"""Save a site's secrets on this computer, because they would otherwise be lost with its machines.

An outdated file is dangerous too, because rebuilding the site from it brings back a revoked key. A
deploy therefore offers to update the file.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import environment
from raftdjango.hosting.over_ssh import private_files
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.systemd_quoting import format_assignment
from raftdjango.utils.advice import COMPUTER
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.deployment import DeployedVariables

LAST_PATH_FILE = "last-secrets-path"
"""Names the file that the operator last chose for the secrets, so that a deploy can update it."""


def default_secrets_path(config: Config) -> Path:
    """Return the file in which `save_secrets()` saves the secrets by default."""
    return private_files.site_directory(config) / "secrets.env"


def save_secrets(
    config: Config,
    console: Console,
    installed: Mapping[str, Mapping[str, str]],
    destination: Path | None = None,
) -> None:
    """Write the variables that all nodes in `installed` share to a private file."""
    content = format_secrets(config, installed)
    if destination is None:
        private_files.create_site_directory(config)
        destination = default_secrets_path(config)
    if _read_own_secrets(config, destination):
        _update_secrets(config, console, destination.resolve(), content)
    else:
        private_files.check_is_new(destination)
        durable.create_file(destination, content)
    if destination != default_secrets_path(config):
        with suppress(OSError, UnicodeError):  # A script may have no writable home directory.
            record = private_files.create_site_directory(config) / LAST_PATH_FILE
            durable.write_atomically(record, str(destination.absolute()))
    console.show_verbatim([str(destination)])
    console.say(
        f"Saved {', '.join(_shared_variables(installed))} in {destination}, which only you can "
        "read. Keep a copy elsewhere, such as in a password manager. If you lose all machines, "
        "rebuild the site with:\n    "
        f"{COMPUTER.command('restore', 'latest', '--env-file', destination)}"
    )
    private_files.warn_unless_ignored(console, destination)


def format_secrets(config: Config, installed: Mapping[str, Mapping[str, str]]) -> bytes:
    """Return the contents of a file of saved secrets."""
    lines = [format_assignment(*item) for item in _shared_variables(installed).items()]
    return "\n".join([environment.saved_header(config), *lines, ""]).encode()


def _shared_variables(installed: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    try:
        shared = environment.merge(installed, copied={}, removed=environment.PUBLIC_VARIABLES)
    except OperationAborted as error:
        raise OperationAborted(f"{error} To save one machine's values, add --node.") from None
    return shared.variables


def find_saved_secrets(config: Config) -> dict[Path, bytes]:
    """Return the contents of the files in which this computer has saved the site's secrets."""
    paths = [default_secrets_path(config)]
    with suppress(OSError, UnicodeError):
        paths.append(Path((private_files.site_directory(config) / LAST_PATH_FILE).read_text()))
    return {path: content for path in paths if (content := _read_own_secrets(config, path))}


def _read_own_secrets(config: Config, path: Path) -> bytes | None:
    # The header keeps the secrets of staging from replacing those of production.
    with suppress(OSError):
        content = path.read_bytes() if path.is_file() else b""
        if content.startswith(environment.saved_header(config).encode()):
            return content
    return None


def _update_secrets(config: Config, console: Console, path: Path, content: bytes) -> None:
    """Replace a file of secrets, and keep its contents, which older backups may still need."""
    earlier_content = path.read_bytes()
    if earlier_content != content:
        # A copy beside the file might not match the pattern that hides the file from Git.
        copy = private_files.new_dated_path(config, "secrets-before", ".env")
        durable.create_file(copy, earlier_content)
        console.show_verbatim([str(copy)])
        console.say(f"The secrets that you saved earlier are kept in {copy}.")
    with (
        durable.replacing(path, path.with_name(f".{path.name}.new")) as temporary_path,
        unsynced.open_file(temporary_path, "wb") as file,
    ):
        file.write(content)


def offer_to_save_secrets(config: Config, console: Console, variables: DeployedVariables) -> None:
    """Offer to update each file that this computer has saved, or else to save the first file."""
    saved = find_saved_secrets(config)
    if variables.changed_names:
        console.warn(f"These variables have changed: {', '.join(variables.changed_names)}.")
    if saved:
        current = format_secrets(config, variables.by_node)
        for path in [path for path in saved if saved[path] != current]:
            question = f"The secrets that you saved in {path} are outdated. Save them again?"
            if not _save_if_wanted(config, console, variables, question, path):
                command = COMPUTER.command("secrets", path)
                console.warn(f"To update your saved copy of the secrets, run: {command}")
    elif variables.is_first_start or variables.changed_names:
        question = (
            "You need the site's current secrets to rebuild it after losing all machines. Save "
            f"them in {default_secrets_path(config)}?"
        )
        if not _save_if_wanted(config, console, variables, question, None):
            command = COMPUTER.command("secrets")
            console.warn(f"To save the site's secrets on your computer, run: {command}")


def _save_if_wanted(
    config: Config, console: Console, variables: DeployedVariables, question: str, path: Path | None
) -> bool:
    """Return whether the secrets have been saved. A failure does not fail the deploy."""
    if path:
        console.show_verbatim([str(path)])
    try:
        if console.offer(question):
            save_secrets(config, console, variables.by_node, path)
            return True
    except (OperationAborted, OSError) as error:
        console.warn(f"The site is running, but its secrets could not be saved: {error}")
    return False
