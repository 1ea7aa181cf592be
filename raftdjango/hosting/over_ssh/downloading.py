"""Have a machine write a backup to a temporary directory, and download it to this computer.

This module downloads whichever files the machine reports, so it also works with a machine that has
not been upgraded yet, and writes no manifest.
"""

from __future__ import annotations

import base64
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import transfers
from raftdjango.ops.backups.catalog import check_directory
from raftdjango.ops.backups.manifest import MANIFEST, SUFFIX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.tables import format_size
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.over_ssh.relay import Result
    from raftdjango.ops.dialog import Dialog


def download_backup(
    machine: Machine,
    make_backup: Callable[[str], Result],
    destination: Path,
    dialog: Dialog,
    *,
    only_alias: str | None,
) -> dict[str, dict[str, Any]]:
    """Download a new backup, and return each database's result with the path of its local file.

    `make_backup` runs `backup --json` for a path on the machine. `destination` is created only once
    the download is complete. It is a file if `only_alias` is given, and otherwise a directory.
    """
    prefix = f".{destination.name}.partial-"
    with tempfile.TemporaryDirectory(prefix=prefix, dir=destination.parent) as temporary:
        new = Path(temporary, "incomplete")
        durable.make_directory(new)
        with errors_of(machine.node):
            remote = machine.call(transfers.create)
            machine.call(transfers.give_to_site, remote)
        machine.say("Making a backup.")
        report = _report_of(make_backup(f"{remote}/{only_alias}{SUFFIX}" if only_alias else remote))
        results = {only_alias: report} if only_alias else report
        _download_files(machine, remote, new, results, dialog)
        durable.rename(new / (only_alias + SUFFIX) if only_alias else new, destination)
    for result in results.values():
        result["file"] = str(destination if only_alias else destination / Path(result["file"]).name)
    return results


def _report_of(result: Result) -> dict[str, Any]:
    if result.status or not result.report:
        raise OperationAborted(
            f"{result.error}\nThe backup failed, and nothing was saved. Fix the cause, or "
            "choose another machine with --node.".lstrip()
        )
    return dict(result.report)


def _download_files(
    machine: Machine, remote: str, directory: Path, results: dict[str, Any], dialog: Dialog
) -> None:
    sizes = {Path(result["file"]).name: result["bytes"] for result in results.values()}
    with errors_of(machine.node):
        if size := machine.call(transfers.size, f"{remote}/{MANIFEST}"):
            sizes[MANIFEST] = size
        for name, size in sizes.items():
            _download(machine, f"{remote}/{name}", directory / name, size, dialog)
        machine.call(transfers.delete, remote)
    if MANIFEST in sizes:
        check_directory(directory, results)


def _download(machine: Machine, source: str, path: Path, size: int, dialog: Dialog) -> None:
    machine.say(f"Downloading {path.name} ({format_size(size)}).")
    progress = dialog.step(f"Downloading {path.name}")
    with (
        durable.replacing(path, path.with_suffix(".partial")) as temporary_path,
        unsynced.open_file(temporary_path, "wb") as file,
    ):
        while chunk := machine.call(transfers.read, source, file.tell()):
            file.write(base64.b64decode(chunk))
            progress(file.tell(), size)
        if file.tell() != size:
            raise OperationAborted(
                f"The download of {path.name} has {file.tell():,} bytes instead of {size:,}, so "
                "nothing was saved. Run the command again."
            )
