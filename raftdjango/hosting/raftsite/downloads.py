"""`raftsite backup` and `raftsite secrets`, which save private files on this computer."""

from __future__ import annotations

import base64
import os
import shlex
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.fileio import durable, unsynced
from raftdjango.hosting.deploy import environment
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import commands, transfers
from raftdjango.hosting.deploy.remote.releases import parse_json
from raftdjango.hosting.deploy.remote.system import quote_output
from raftdjango.ops.backups.storage import check_private_path
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.formatting import format_size
from raftdjango.ops.text.systemd_quoting import format_assignment

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.raftsite.session import Session


def download_backup(session: Session, destination: Path) -> None:
    """Back up all databases to a new directory, which appears only when it is complete."""
    _check_is_new(destination)
    check_private_path(destination)
    prefix = f".{destination.name}.partial-"
    with tempfile.TemporaryDirectory(prefix=prefix, dir=destination.parent) as temporary:
        partial = Path(temporary, "incomplete")
        durable.make_directory(partial)
        machine = session.choose(session.machines())
        with errors_of(machine.node):
            directory = machine.call(transfers.create)
            for name, size in _make_backup(machine, directory).items():
                machine.say(f"Downloading {name} ({format_size(size)}).")
                _download(machine, f"{directory}/{name}", partial / name, size)
            machine.call(transfers.delete, directory)
        durable.rename(partial, destination)
    session.console.say(f"Saved a backup of the site in {destination}.")
    _warn_unless_ignored(session, destination)


def _make_backup(machine: Machine, directory: str) -> dict[str, int]:
    """Write a verified backup on the machine, and return the size of each file by its name."""
    machine.say("Making a backup.")
    machine.call(transfers.give_to_site, directory)
    arguments = ["raftctl", "backup", directory, "--all", "--json", "--skip-checks", "--timeout=30"]
    result = machine.call(commands.manage, arguments)
    reports = parse_json(result["stdout"])
    if result["status"] or not reports:
        raise OperationAborted(
            f"The backup failed, and nothing was saved:\n{quote_output(result['stderr'])}\n"
            "Fix the cause, or choose another machine with --node."
        )
    if warnings := result["stderr"].strip():
        machine.say(warnings)
    return {Path(report["file"]).name: report["bytes"] for report in reports.values()}


def _download(machine: Machine, source: str, path: Path, size: int) -> None:
    with (
        durable.replacing(path, path.with_suffix(".partial")) as temporary_path,
        unsynced.open_file(temporary_path, "wb") as file,
    ):
        while chunk := machine.call(transfers.read, source, file.tell()):
            file.write(base64.b64decode(chunk))
        if file.tell() != size:
            raise OperationAborted(
                f"The download of {path.name} has {file.tell():,} bytes instead of {size:,}, so "
                "nothing was saved. Run the command again."
            )


def export_secrets(session: Session, destination: Path) -> None:
    """Write the variables that all machines share to a new private file."""
    _check_is_new(destination)
    installed = session.ask_all(lambda machine: session.variables[machine.node])
    try:
        shared = environment.merge(installed, copied={}, removed=environment.PUBLIC_VARIABLES)
    except OperationAborted as error:
        raise OperationAborted(f"{error} To save one machine's values, add --node.") from None
    lines = [format_assignment(name, value) for name, value in shared.variables.items()]
    header = f"# The secrets of {session.config.name}, for 'manage.py raftctl deploy --env-file'."
    durable.create_file(destination, "\n".join([header, *lines, ""]).encode())
    session.console.say(
        f"Saved {', '.join(shared.variables)} in {destination}, which only you can read. If you "
        f"lose all machines, deploy with: --env-file {shlex.quote(str(destination))}"
    )
    _warn_unless_ignored(session, destination)


def _check_is_new(path: Path) -> None:
    if os.path.lexists(path):
        raise OperationAborted(f"{path} already exists. Choose another name, or delete it first.")
    if not path.parent.is_dir():
        raise OperationAborted(f"The directory {path.parent} does not exist. Create it first.")


def _warn_unless_ignored(session: Session, path: Path) -> None:
    with suppress(FileNotFoundError):  # Git is not installed.
        command = ["git", "check-ignore", "--quiet", "--", path.name]
        result = subprocess.run(command, cwd=path.parent, capture_output=True, check=False)  # noqa: S603
        if result.returncode == 1:  # Outside a repository, the status is 128.
            session.console.warn(
                f"{path} is in a Git repository, where it could be committed by accident. Move it "
                "elsewhere, or add it to .gitignore."
            )
