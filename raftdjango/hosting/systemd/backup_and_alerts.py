"""Render the systemd units for daily backups and for email alerts."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.text.systemd_quoting import escape_line_value, format_command_line, quote_word

if TYPE_CHECKING:
    from raftdjango.hosting.systemd.project import Project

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
TIMER_TEMPLATE = """\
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
        f"{unit}.timer": TIMER_TEMPLATE.format(**values, time=timer.time),
    }
