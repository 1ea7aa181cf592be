"""Render a project's systemd units and environment files, and write them to a directory."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from django.conf import settings
from django.utils import timezone

from raftdjango.conf import (
    DRAIN_DIR_VARIABLE,
    NODE_ID_VARIABLE,
    PAUSE_SIGNAL_VARIABLE,
    UP_TO_DATE_FILE_VARIABLE,
)
from raftdjango.hosting.deploy.remote.site import QUEUE_WORKER_COMMENT, ownership_line
from raftdjango.hosting.systemd import proxy_units
from raftdjango.hosting.systemd.celery_needs import is_worker_command
from raftdjango.ops.cron.jobs import NOT_RUN_EXIT_STATUS
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.systemd_quoting import (
    escape_line_value,
    format_assignment,
    format_command_line,
    quote_word,
)
from raftdjango.settings import queue_workers
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from raftdjango.hosting.systemd.project import Project

UNIT_TEMPLATE = """\
[Unit]
Description={description} for {name}
{dependencies}
# Disable the restart limit, because startup can keep failing while other machines are down.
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
# Keep the service running if the kernel kills one of its child processes to free memory.
OOMPolicy=continue
# Send SIGTERM only to the main process, so that it can shut down its children gracefully.
KillMode=mixed
TimeoutStopSec={stop_timeout_s}
{directives}
NoNewPrivileges=yes
CapabilityBoundingSet=
PrivateDevices=yes
{protection}

[Install]
WantedBy=multi-user.target
"""
RAFTNODE_DEPENDENCIES = """\
Wants=network-online.target
After=network-online.target
RequiresMountsFor={directories}"""
APP_DEPENDENCIES = """\
Wants=network-online.target
# Start after the raftnode and stop before it, but never start a raftnode that has been stopped.
After=network-online.target {name}-raftnode.service"""
DRAINING_TEMPLATE = """
# /raft/health reports "draining" while this directory contains any file. Before the server is
# stopped, it drains for long enough that the load balancer stops sending requests to it.
RuntimeDirectory={name}-web
RuntimeDirectoryPreserve=yes
Environment={variable}={directory}
ExecStop={drain_command}
ExecStopPost={undrain_command}
"""
RAFTNODE_DIRECTIVES = """\
# If memory runs out, kill any other process first, because all of them depend on the raftnode.
OOMScoreAdjust=-900
"""
STATUS_DIRECTIVES = """\
# The process reports its state, which a deploy waits for and `systemctl status` shows.
NotifyAccess=main
"""
DRAIN_SCRIPT = (
    # systemd unsets MAINPID if the server has already exited.
    'test -n "$MAINPID" || exit 0; '
    'others=$(ls -A "$1"); '
    'touch "$1/stopping"; '
    # Whoever created another file is responsible for waiting.
    'test -n "$others" || sleep "$2"'
)
"""A shell script whose arguments are the drain directory and the drain time."""
STOP_MARGIN_S = 10
"""Time that systemd allows the web server beyond its drain time or its request timeout."""

SERVICE_TEMPLATE = """\
[Unit]
Description=Job {job} for {name}
After={name}-raftnode.service

[Service]
Type=exec
ExecStart={command}
SyslogIdentifier={name}-job-{job}
# Try again if the run could not be claimed, for example because the cluster is still starting.
# A run that has been claimed is never repeated.
RestartForceExitStatus={not_run_status}
RestartSec=30
# raftonce forwards SIGTERM to the job.
KillMode=mixed
{search_path}
{process}
"""
TIMER_TEMPLATE = """\
[Unit]
Description=Schedule of the job {job} for {name}

[Timer]
# The timer fires on every machine, and the first machine runs the job.
{events}
AccuracySec=1
# Catch up on a run that fell due while this timer was stopped.
Persistent=yes

[Install]
WantedBy=timers.target
"""

PROCESS_TEMPLATE = """\
User={user}
WorkingDirectory={directory}
EnvironmentFile={env_file}
NoNewPrivileges=yes
CapabilityBoundingSet=
PrivateDevices=yes
{protection}"""
ALERTS_TEMPLATE = """\
[Unit]
Description=Email alerts for {name}
# This service does not depend on the raftnode, because it must report the raftnode's failure.
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={command}
SyslogIdentifier={name}-alerts
Restart=always
RestartSec=5
{process}

[Install]
WantedBy=multi-user.target
"""
BACKUP_TEMPLATE = """\
[Unit]
Description={description} of {name}
After={name}-raftnode.service
{mounts}
[Service]
Type=oneshot
ExecStart={command}
SyslogIdentifier={name}-backup
# Stop a backup that hangs, because its lock would block the backups of all other machines.
TimeoutStartSec=12h
{process}
"""
BACKUP_TIMER_TEMPLATE = """\
[Unit]
Description={description} of {name}

[Timer]
# The timer fires on every machine. If a backup is due, the first machine makes it. The random
# delay prevents a machine whose backups fail from being the first every time.
OnCalendar=*-*-* {time} UTC
RandomizedDelaySec=120
AccuracySec=1

[Install]
WantedBy=timers.target
"""


class Service(NamedTuple):
    """The values in a unit file that depend on the kind of service."""

    description: str
    stop_timeout_s: int


SERVICES = {
    "raftnode": Service("raftnode", stop_timeout_s=30),
    "web": Service("Web server", stop_timeout_s=60),
    "celery": Service("Celery worker", stop_timeout_s=300),
    "beat": Service("Celery scheduler", stop_timeout_s=30),
}
PROCESS_STOP_TIMEOUT_S = 300
PROTECTED_DIRECTORIES = ("/usr/", "/boot/", "/efi/", "/etc/")
"""The directories that `ProtectSystem=full` makes read-only."""
TEMPORARY_DIRECTORIES = ("/tmp/", "/var/tmp/")  # noqa: S108
"""The directories whose contents `PrivateTmp=yes` hides from a service."""


def write_files(project: Project, directory: Path) -> list[Path]:
    """Write the units and environment files, and return their paths.

    If any file already exists or cannot be written, raise `OperationAborted` and leave no new files
    behind.
    """
    contents = _render_units(project)
    contents |= {f"{node}.env": _render_env_file(project, node) for node in project.nodes}
    if project.proxy:
        contents |= proxy_units.render_proxy_files(project.proxy, project.user)
    existing_names = [name for name in contents if os.path.lexists(directory / name)]
    if existing_names:
        raise OperationAborted(
            f"No files were written, because {directory} already contains "
            f"{', '.join(existing_names)}. Specify a different directory, or delete the existing "
            "files."
        )
    try:
        _create_files(directory, contents)
    except OSError as error:
        raise OperationAborted(f"No files were written to {directory}: {error}.") from None
    return [directory / name for name in contents]


def _create_files(directory: Path, contents: dict[str, str]) -> None:
    """Create the files. If an error occurs, delete the files that were already created."""
    durable.make_directory(directory, 0o777, parents=True)
    with ExitStack() as cleanup:
        for name, text in contents.items():
            path = directory / name
            mode = 0o600 if name.endswith((".env", proxy_units.CONFIG_SUFFIX)) else 0o644
            durable.create_file(path, text.encode(), mode)
            cleanup.callback(durable.remove, path)
        cleanup.pop_all()


def _render_env_file(project: Project, node: str) -> str:
    variables = {NODE_ID_VARIABLE: node, **project.environment}
    lines = [format_assignment(name, value) for name, value in variables.items()]
    header = f"# Install this file as {project.paths.env_file} on machine {node} only."
    return "\n".join([header, *lines, ""])


def _render_units(project: Project) -> dict[str, str]:
    """Return all units except those of the proxy, by file name."""
    name = project.name
    process = process_directives(project, str(project.paths.env_file), _app_protection(project))
    units = {
        f"{name}-{service}.service": _render_unit(project, service, SERVICES[service], command)
        for service, command in project.commands.items()
    }
    units |= render_backup_and_alert_units(project, process)
    marked = render_job_units(project, process)
    for key, command in project.processes.items():
        service = f"process-{key}"
        kind = Service(f"Process {key}", PROCESS_STOP_TIMEOUT_S)
        marked[f"{name}-{service}.service"] = _render_unit(project, service, kind, command)
    return units | {unit: ownership_line(name, unit) + text for unit, text in marked.items()}


def _render_unit(project: Project, service: str, kind: Service, command: list[str]) -> str:
    directories = " ".join(quote_word(str(path)) for path in project.data_directories)
    if service == "raftnode":
        dependencies = RAFTNODE_DEPENDENCIES.format(directories=directories)
        protection = _raftnode_protection(project)
    else:
        dependencies = APP_DEPENDENCIES.format(name=project.name)
        dependencies += f"\nRequiresMountsFor={directories}"
        protection = _app_protection(project)
    description, stop_timeout_s = kind
    directives = RAFTNODE_DIRECTIVES if service == "raftnode" else ""
    if service == "beat" or is_worker_command(command):
        directives += STATUS_DIRECTIVES
    directives += _queue_directives(command)
    if service not in SERVICES:
        directives += search_path_directive()
    if service == "web":
        directives = _draining(project)
        if project.proxy:
            dependencies += proxy_units.WEB_DEPENDENCIES.format(name=project.name)
            directives += proxy_units.WEB_DIRECTIVES.format(name=project.name)
        # The timeout applies separately to `ExecStop=` and to the shutdown of the server.
        longest_step_s = max(project.drain_s, project.request_timeout_s)
        stop_timeout_s = max(stop_timeout_s, longest_step_s + STOP_MARGIN_S)
    return UNIT_TEMPLATE.format(
        description=description,
        name=project.name,
        service=service,
        dependencies=dependencies,
        user=project.user,
        directory=escape_line_value(str(project.directory)),
        env_file=project.paths.env_file,
        command=format_command_line(command),
        stop_timeout_s=stop_timeout_s,
        directives=_pausing(project, service, command) + directives,
        protection=protection,
    )


def _queue_directives(command: list[str]) -> str:
    """Return the lines that mark a queue worker, and let it finish its tasks when it stops."""
    text = " ".join(command)
    if not is_worker_command(command) and not queue_workers.runs(text, *queue_workers.PROGRAMS):
        return ""
    return f"{QUEUE_WORKER_COMMENT}KillSignal={graceful_signal(command)}\n"


def graceful_signal(command: list[str]) -> str:
    return queue_workers.graceful_signal(" ".join(command), getattr(settings, "HUEY", None))


def _pausing(project: Project, service: str, command: list[str]) -> str:
    """Return the directive that makes a service pause after the machine has missed a deploy."""
    if service == "raftnode":
        return ""
    if service == "web":
        marker = project.paths.up_to_date_file
        return f"Environment={UP_TO_DATE_FILE_VARIABLE}={marker}\n" if project.proxy else ""
    return f"Environment={PAUSE_SIGNAL_VARIABLE}={graceful_signal(command)}\n"


def _draining(project: Project) -> str:
    """Return the directives that drain the machine before its web server is stopped."""
    directory = str(project.paths.drain_directory)
    drain_command = ["/bin/sh", "-c", DRAIN_SCRIPT, "drain", directory, str(project.drain_s)]
    return DRAINING_TEMPLATE.format(
        name=project.name,
        variable=DRAIN_DIR_VARIABLE,
        directory=directory,
        drain_command=format_command_line(drain_command),
        undrain_command=format_command_line(["/bin/rm", "-f", f"{directory}/stopping"]),
    )


def _app_protection(project: Project) -> str:
    """Return the sandboxing directives for the web server and Celery units."""
    # Views and tasks may write to directories that the settings don't mention. Use
    # `ProtectSystem=full` rather than `strict`, so that /srv and /var remain writable.
    lines = ["ProtectSystem=full"]
    directories = {
        *project.data_directories,
        *project.other_directories,
        *project.storage_directories,
    }
    writable_paths = [
        quote_word(f"-{path}")
        for path in sorted(directories)
        if f"{path}/".startswith(PROTECTED_DIRECTORIES)
    ]
    if writable_paths:
        lines.append(f"ReadWritePaths={' '.join(writable_paths)}")
    return "\n".join(lines)


def _raftnode_protection(project: Project) -> str:
    """Return the sandboxing directives for the raftnode unit."""
    writable_paths = [str(path) for path in project.data_directories]
    # A leading minus sign makes systemd ignore a directory that does not exist.
    writable_paths += [f"-{path}" for path in project.other_directories]
    lines = ["ProtectSystem=strict"]
    python = project.commands["raftnode"][0]
    required_paths = [
        python,
        project.directory,
        *project.data_directories,
        *project.other_directories,
    ]
    if any(f"{path}/".startswith(TEMPORARY_DIRECTORIES) for path in required_paths):
        # `PrivateTmp=yes` would hide a required path, but SQLite still needs temporary files.
        writable_paths += [f"-{path.rstrip('/')}" for path in TEMPORARY_DIRECTORIES]
    else:
        lines.append("PrivateTmp=yes")
    lines.append(f"ReadWritePaths={' '.join(map(quote_word, writable_paths))}")
    return "\n".join(lines)


def search_path_directive() -> str:
    """Return the directive that lets a shell script find the project's `python`."""
    path = f"{Path(sys.executable).parent}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
    return f"Environment={quote_word(f'PATH={path}')}"


def render_job_units(project: Project, process: str) -> dict[str, str]:
    """Return the units by file name. `process` has the directives for the user and the sandbox."""
    name = project.name
    now = timezone.now().timestamp()
    units = {}
    for job, (schedule, command) in project.jobs.items():
        units[f"{name}-job-{job}.service"] = SERVICE_TEMPLATE.format(
            name=name,
            job=job,
            command=format_command_line(command),
            not_run_status=NOT_RUN_EXIT_STATUS,
            search_path=search_path_directive(),
            process=process,
        )
        events = schedule.calendar_events(now, timezone.get_default_timezone())
        units[f"{name}-job-{job}.timer"] = TIMER_TEMPLATE.format(
            name=name, job=job, events="\n".join(f"OnCalendar={event}" for event in events)
        )
    return units


class Timer(NamedTuple):
    """The values that depend on whether the site has daily backups."""

    description: str
    time: str


DAILY_BACKUP = Timer("Daily backup", "*:00:00")
"""The command decides whether a backup is due (see `ops/autobackup/scheduler.py`)."""
REHEARSAL = Timer("Restore rehearsal", "03:00:00")


def process_directives(project: Project, env_file: str, protection: str) -> str:
    """Return the directives that run a command as the site's user, in a sandbox."""
    return PROCESS_TEMPLATE.format(
        user=project.user,
        directory=escape_line_value(str(project.directory)),
        env_file=env_file,
        protection=protection,
    )


def render_backup_and_alert_units(project: Project, process: str) -> dict[str, str]:
    """Return the units that the project's settings call for, by file name."""
    name = project.name
    alerts = format_command_line(project.alerts_command)
    units = {
        f"{name}-alerts.service": ALERTS_TEMPLATE.format(name=name, command=alerts, process=process)
    }
    if project.backup_command:
        units |= _render_backup(project, process, DAILY_BACKUP, project.backup_command)
    elif project.rehearsal_command:
        units |= _render_backup(project, process, REHEARSAL, project.rehearsal_command)
    return units


def _render_backup(
    project: Project, process: str, timer: Timer, command: list[str]
) -> dict[str, str]:
    mounts = "".join(
        f"RequiresMountsFor={quote_word(str(path))}\n" for path in project.backup_directories
    )
    values = {"name": project.name, "description": timer.description}
    unit = f"{project.name}-backup"
    return {
        f"{unit}.service": BACKUP_TEMPLATE.format(
            **values, mounts=mounts, command=format_command_line(command), process=process
        ),
        f"{unit}.timer": BACKUP_TIMER_TEMPLATE.format(**values, time=timer.time),
    }
