"""The operations on this machine's own files, which need no raftnode."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.conf import replicated_aliases
from raftdjango.ops.repair.vacuum import vacuum
from raftdjango.ops.subcommands.formatting import format_size
from raftdjango.ops.subcommands.operation import EACH, Argument, Operation
from raftdjango.ops.systemd.files import installed_env_file, write_files
from raftdjango.ops.systemd.project import inspect_project

if TYPE_CHECKING:
    from raftdjango.ops.systemd.project import Project


class Vacuum(Operation):
    verb = "vacuum"
    help = "shrink this machine's database file after rows were deleted"
    description = (
        "Rebuilds this machine's database file without its free pages. Stop this machine's "
        "raftnode first."
    )
    arguments = (EACH,)
    works_on_replica = True
    after_interrupt = "The database has its rows as before."

    def run(self) -> None:
        self.dialog.begin("Rebuilding the file")
        done = vacuum(self.alias)
        later = "" if done.has_shrunk else " The file shrinks once its readers have finished."
        if not self.options.all or self.alias == replicated_aliases()[-1]:
            later += " Start the raftnode, and wait until it is ready before you stop another."
        self.report(**done._asdict())
        self.dialog.say(
            f"The database had {format_size(done.before)}, and has {format_size(done.after)} now."
            + later
        )


class Systemd(Operation):
    verb = "systemd"
    help = "write the project's systemd units, and an env file for each node"
    description = (
        "Writes systemd units for the raftnode, the web server and Celery, and an env file for "
        "each node in NODES. It installs nothing, and needs no raftnode."
    )
    arguments = (
        Argument(
            "folder", metavar="directory", type=Path, help="where to; no file in it is replaced"
        ),
        *(
            Argument(option, default="", metavar=metavar, help=text)
            for option, metavar, text in (
                ("--user", "USER", "who runs the services (default: you)"),
                ("--name", "NAME", "how the units' names begin (default: the project's folder)"),
                ("--web", "COMMAND", "the web server's command (default: gunicorn, for WSGI)"),
                (
                    "--celery",
                    "APP",
                    "the Celery app (default: celery.py in the package of the settings)",
                ),
            )
        ),
        Argument(
            "--env",
            action="append",
            default=[],
            dest="copied",
            metavar="NAME",
            help="copy this variable into the env files; may be given several times",
        ),
    )
    needs_settings = False  # The checks ask for the secret that it has yet to make.

    def run(self) -> None:
        options, directory = vars(self.options), self.options.folder
        project = inspect_project(
            **{key: options[key] for key in ("name", "user", "web", "celery", "copied")}
        )
        written = write_files(project, directory)
        self.dialog.report({"files": [str(path) for path in written], "notes": project.notes})
        self.dialog.say(_format_installation(project, directory, written))


def _format_installation(project: Project, directory: Path, written: list[Path]) -> str:
    """Return the names of the files, and the commands that install them on a machine."""
    name, user, node = project.name, project.user, project.nodes[0]
    source, data = shlex.quote(str(directory)), shlex.join(map(str, project.data_folders))
    commands = [
        f"mkdir -p {data} && chown {user} {data}",
        f"install -m 600 -o {user} {source}/{node}.env {installed_env_file(project)}",
        f"install -m 644 {source}/{name}-*.service /etc/systemd/system",
        "systemctl daemon-reload",
        f"systemctl enable --now {name}-raftnode",
    ]
    return "\n".join(
        [
            f"Wrote to {directory}: {', '.join(path.name for path in written)}.",
            *project.notes,
            f"On each machine, run this as root, with its own env file in place of {node}.env:",
            *(f"    {command}" for command in commands),
        ]
    )
