"""The text that `raftctl systemd` prints."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from raftdjango.ops.systemd.files import installed_env_file

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.ops.systemd.project import Project


def format_installation(project: Project, folder: Path, written: list[Path]) -> str:
    """Return the names of the files, and the commands that install them on a machine."""
    name, user, node = project.name, project.user, project.nodes[0]
    source, data = shlex.quote(str(folder)), shlex.join(map(str, project.data_folders))
    commands = [
        f"mkdir -p {data} && chown {user} {data}",
        f"install -m 600 -o {user} {source}/{node}.env {installed_env_file(project)}",
        f"install -m 644 {source}/{name}-*.service /etc/systemd/system",
        "systemctl daemon-reload",
        f"systemctl enable --now {name}-raftnode",
    ]
    return "\n".join(
        [
            f"Wrote to {folder}: {', '.join(path.name for path in written)}.",
            *project.notes,
            f"On each machine, run this as root, with its own env file in place of {node}.env:",
            *(f"    {command}" for command in commands),
        ]
    )
