"""Makes the text of a project's units and env files, and writes them into a folder."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import TYPE_CHECKING

from raftdjango.conf import NODE_ID_VARIABLE
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.systemd.quoting import assignment, command_line, whole_value, word

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.ops.systemd.project import Project

UNIT = """\
[Unit]
Description={description} of {name}
{order}
# Never give up: a start can fail for as long as other machines are down.
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
WorkingDirectory={directory}
EnvironmentFile={env_file}
ExecStart={command}
SyslogIdentifier={name}-{service}
Restart=always
RestartSec=1
# Only the main process gets SIGTERM, so that it can let its children finish their work.
KillMode=mixed
TimeoutStopSec={stop_s}

NoNewPrivileges=yes
CapabilityBoundingSet=
PrivateDevices=yes
{protection}

[Install]
WantedBy=multi-user.target
"""
RAFTNODE_ORDER = """\
Wants=network-online.target
After=network-online.target
RequiresMountsFor={directories}"""
WORKER_ORDER = """\
# Not Requires=, because workers go on while the raftnode restarts.
Wants={name}-raftnode.service
After={name}-raftnode.service"""
SERVICES = {
    "raftnode": ("raftnode", 30),
    "web": ("Web server", 60),
    "celery": ("Celery worker", 300),
    "beat": ("Celery scheduler", 30),
}
"""The description of each service, and the seconds that it may take to stop."""
PROTECTED = ("/usr/", "/boot/", "/efi/", "/etc/")
"""What `ProtectSystem=full` makes read-only."""


def installed_env_file(project: Project) -> str:
    """Return the path at which each machine's units expect its env file."""
    return f"/etc/{project.name}.env"


def write_files(project: Project, directory: Path) -> list[Path]:
    """Write all files or none, and return their paths. Refuse to replace a file."""
    texts = {f"{project.name}-{each}.service": _unit(project, each) for each in project.commands}
    texts |= {f"{node}.env": _env_file(project, node) for node in project.nodes}
    if existing := [name for name in texts if os.path.lexists(directory / name)]:
        raise OperationAborted(
            f"Nothing was written, because {directory} already has {', '.join(existing)}. Name "
            "another folder, or delete these files."
        )
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with ExitStack() as undo:
            for name, text in texts.items():
                mode = 0o600 if name.endswith(".env") else 0o644
                descriptor = os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
                undo.callback((directory / name).unlink)
                with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                    file.write(text)
            undo.pop_all()
    except OSError as error:
        raise OperationAborted(f"Nothing was written to {directory}: {error}.") from None
    return [directory / name for name in texts]


def _env_file(project: Project, node: str) -> str:
    variables = {NODE_ID_VARIABLE: node, **project.environment}
    lines = [assignment(name, value) for name, value in variables.items()]
    return "\n".join([f"# {installed_env_file(project)} of the machine {node} alone", *lines, ""])


def _unit(project: Project, service: str) -> str:
    if service == "raftnode":
        directories = " ".join(word(str(each)) for each in project.data_folders)
        order, protection = (
            RAFTNODE_ORDER.format(directories=directories),
            _raftnode_protection(project),
        )
    else:
        order, protection = WORKER_ORDER.format(name=project.name), _worker_protection(project)
    description, stop_s = SERVICES[service]
    return UNIT.format(
        description=description,
        name=project.name,
        service=service,
        order=order,
        user=project.user,
        directory=whole_value(str(project.directory)),
        env_file=installed_env_file(project),
        command=command_line(project.commands[service]),
        stop_s=stop_s,
        protection=protection,
    )


def _worker_protection(project: Project) -> str:
    # Only the project knows all places where its views and tasks write, so this spares /srv and /var.
    directories = {*project.data_folders, *project.other_folders, *project.storage_folders}
    writable = [
        word(f"-{each}") for each in sorted(directories) if f"{each}/".startswith(PROTECTED)
    ]
    return "ProtectSystem=full" + f"\nReadWritePaths={' '.join(writable)}" * bool(writable)


def _raftnode_protection(project: Project) -> str:
    # The minus sign lets a folder be missing.
    writable = [*map(str, project.data_folders), *(f"-{each}" for each in project.other_folders)]
    lines = ["ProtectSystem=strict", f"ReadWritePaths={' '.join(map(word, writable))}"]
    python = project.commands["raftnode"][0]
    needed = [python, project.directory, *project.data_folders, *project.other_folders]
    hidden = ("/tmp/", "/var/tmp/")  # noqa: S108
    if not any(f"{each}/".startswith(hidden) for each in needed):
        lines.append("PrivateTmp=yes")
    return "\n".join(lines)
