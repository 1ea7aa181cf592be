"""Render a timer and a service for each entry in `DEPLOY["JOBS"]`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from django.utils import timezone

from raftdjango.ops.cron.jobs import NOT_RUN_EXIT_STATUS
from raftdjango.ops.text.systemd_quoting import format_command_line, quote_word

if TYPE_CHECKING:
    from raftdjango.hosting.systemd.project import Project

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
