"""`raftdjango systemd`, which generates files and needs no raftnode."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import local_path
from raftdjango.cli.operation import Operation
from raftdjango.hosting.systemd import static_inputs
from raftdjango.hosting.systemd.project import (
    inspect_project,
    is_worker_missing,
    required_paths,
)
from raftdjango.hosting.systemd.proxy_units import CONFIG_SUFFIX
from raftdjango.hosting.systemd.units import write_files
from raftdjango.settings.deploy import DEFAULTS
from raftdjango.utils.allocator import skip_final_collection

if TYPE_CHECKING:
    from raftdjango.hosting.systemd.project import Project


class Systemd(Operation):
    name = "systemd"
    examples = ("raftdjango systemd deploy --user mysite --env SECRET_KEY",)
    description = (
        "Generates systemd units for the raftnode, the web server and Celery, and an environment "
        "file for each node in NODES. The command does not install the files and does not "
        "require a running raftnode. The values in RAFTDJANGO['DEPLOY'] take precedence over the "
        "defaults below."
    )
    arguments = (
        Argument(
            "directory",
            metavar="DIRECTORY",
            type=Path,
            help="Directory to write the files to. Existing files are never overwritten.",
        ),
        Argument(
            "--user",
            default="",
            metavar="USER",
            help="User that runs the services. Defaults to the current user.",
        ),
        Argument(
            "--name",
            default="",
            metavar="NAME",
            help="Prefix for the unit names. Defaults to the name of the project directory.",
        ),
        Argument(
            "--web",
            default="",
            metavar="COMMAND",
            help="Command that starts the web server. Defaults to gunicorn or uvicorn.",
        ),
        Argument(
            "--port",
            type=int,
            metavar="PORT",
            help=f"Port for the load balancer. Defaults to {DEFAULTS.port}.",
        ),
        Argument(
            "--proxy",
            action="store_true",
            help="Run the web server behind Caddy. This is the default if DEPLOY has the key "
            "DOMAINS or BALANCER.",
        ),
        Argument(
            "--static-dir",
            action="append",
            default=[],
            type=local_path,
            dest="static_directories",
            metavar="DIRECTORY",
            help="Directory from which the proxy serves static files. Defaults to STATIC_ROOT. "
            "Can be used multiple times.",
        ),
        Argument(
            "--drain",
            type=int,
            metavar="SECONDS",
            help="How long the web server fails its health check before it is stopped. Defaults "
            f"to {DEFAULTS.drain_s}.",
        ),
        Argument(
            "--celery",
            default="",
            metavar="APP",
            help="Celery application to run. Defaults to the application that the project loads.",
        ),
        Argument(
            "--env",
            action="append",
            default=[],
            dest="copied",
            metavar="NAME",
            help="Environment variable to copy into the environment files. Can be used multiple "
            "times.",
        ),
    )
    # The system checks require the secret, which this command has yet to generate.
    needs_settings = False

    def run(self) -> None:
        skip_final_collection()
        options = self.options
        directory = options.directory  # The advice keeps a relative path, for other machines.
        project = inspect_project(
            name=options.name,
            user=options.user,
            web=options.web,
            celery=options.celery,
            copied=options.copied,
            port=options.port,
            drain_s=options.drain,
            proxy=options.proxy,
            static_directories=options.static_directories,
        )
        paths = write_files(project, local_path(str(directory)))
        self.dialog.report(
            {
                "files": [str(path) for path in paths],
                "notes": project.notes,
                "warnings": project.warnings,
                "problems": project.problems,
                "is_worker_missing": is_worker_missing(project),
                "paths": required_paths(project),
                "static_digest": static_inputs.compute_digest(),
            }
        )
        self.dialog.say(_format_installation(project, directory, paths))


def _format_installation(project: Project, directory: Path, paths: list[Path]) -> str:
    """Format the list of generated files and the commands that install them on a machine."""
    node = project.nodes[0]
    source = shlex.quote(str(directory))
    data_directories = shlex.join(map(str, project.data_directories))
    unit_files = f"{source}/{project.name}-*.service"
    unit_files += "".join(f" {source}/{path.name}" for path in paths if path.suffix == ".timer")
    private_files = {f"{node}.env": project.paths.env_file}
    if project.proxy:
        unit_files += f" {source}/{project.name}-web.socket"
        private_files[f"{node}{CONFIG_SUFFIX}"] = project.paths.proxy_file
    commands = [
        f"mkdir -p {data_directories} && chown {project.user} {data_directories}",
        *(
            f"install -m 600 -o {project.user} {source}/{file} {target}"
            for file, target in private_files.items()
        ),
        f"install -m 644 {unit_files} /etc/systemd/system",
        "systemctl daemon-reload",
        f"systemctl enable --now {project.name}-raftnode",
    ]
    return "\n".join(
        [
            f"Created these files in {directory}: {', '.join(path.name for path in paths)}.",
            *project.notes,
            *project.warnings,
            *project.problems,
            f"Run the following commands as root on each machine, replacing {node} with that "
            "machine's node id:",
            *(f"    {command}" for command in commands),
        ]
    )
