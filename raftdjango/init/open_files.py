"""Finds the programs that have a database open.

An idle SQLite connection holds no lock unless the database is in WAL mode, so the adoption itself
cannot detect it. After the adoption, such a connection would write without going through Raft.
"""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

from raftdjango.init.errors import InitError


def reject_if_open(database: Path) -> None:
    """Raise `InitError` if a process that this user can inspect has the file open."""
    if process_ids := _processes_using(database):
        raise InitError(
            f"{database} is open in another program (process {', '.join(process_ids)}). Stop the "
            "development server, workers and database shells, and run init again."
        )


def _processes_using(path: Path) -> list[str]:
    if Path("/proc/self/fd").is_dir():
        return [entry.name for entry in Path("/proc").glob("[0-9]*") if _has_open(entry, path)]
    if lsof := shutil.which("lsof"):
        command = [lsof, "-t", "--", str(path)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
        return result.stdout.split()
    return []


def _has_open(process: Path, path: Path) -> bool:
    # Processes exit and descriptors are closed during the search.
    with suppress(OSError):
        for descriptor in (process / "fd").iterdir():
            with suppress(OSError):
                if descriptor.readlink() == path:
                    return True
    return False
