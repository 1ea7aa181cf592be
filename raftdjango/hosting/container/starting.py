"""Describe a release's services, check the release, and migrate. This runs in a child process."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.management import CommandError, call_command
from django.db import Error

from raftdjango.conf import DEPLOYING_VARIABLE, get_settings
from raftdjango.hosting.container import bucket, migrating, records
from raftdjango.hosting.container.inquiry import Verdict
from raftdjango.hosting.container.machine import Machine
from raftdjango.hosting.container.supervisor import log
from raftdjango.hosting.container.volume import find_abandoned_queue, find_unprotected_data
from raftdjango.hosting.cutover.loading import load_project
from raftdjango.hosting.systemd.project import inspect_project, required_directories
from raftdjango.hosting.systemd.units import graceful_signal
from raftdjango.integration.migration_analysis.reports import MigrationProblem
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from raftdjango.hosting.container.inquiry import Inquiry
    from raftdjango.hosting.systemd.project import Project


def answer(inquiry: Inquiry) -> None:
    """Write the verdict to the inquiry's file. An unexpected error leaves no verdict."""
    # Exiting through an exception releases the migration lock, and concludes a cutover.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    verdict = Verdict()
    try:
        _describe(_check_project(), verdict)
        verdict.release = migrating.release_id()
        migrating.bring_up_to_date(verdict.release, inquiry)
        bucket.record_environment(Machine())
        if last_restore := records.read(records.RESTORED).get(""):
            verdict.restored_at, verdict.was_restore_automatic = last_restore
            verdict.restored_until_ms = records.read(records.RESTORED_UNTIL).get("", 0)
            verdict.restore_omissions = records.read(records.RESTORE_OMISSIONS).get("", "")
    except migrating.MigrationFailed as error:
        verdict.refusal = verdict.failure = str(error)
    except (OperationAborted, MigrationProblem, CommandError) as error:
        verdict.refusal = str(error)
    except Error as error:
        verdict.refusal = f"The site is waiting for its cluster. {error}"
        verdict.is_temporary = True
    if verdict.refusal:
        verdict.has_no_fitting_image = migrating.is_every_release_retired()
    unsynced.write(Path(inquiry.file), json.dumps(vars(verdict)).encode())


def _check_project() -> Project:
    project = inspect_project(user="container")
    volume = get_settings().data_dir.resolve().parent
    for directory in required_directories(project):
        if directory.is_relative_to(volume):
            durable.make_directory(directory, parents=True)
    for warning in project.warnings:
        log(warning)
    if "web" not in project.commands:
        project.problems.append(
            "The image has no web server. Add gunicorn to the requirements of a WSGI project, or "
            "uvicorn and websockets to those of an ASGI project."
        )
    project.problems += [*find_unprotected_data(), *find_abandoned_queue()]
    if project.problems:
        raise OperationAborted("\n".join(project.problems))
    os.environ[DEPLOYING_VARIABLE] = "1"
    try:
        call_command("check", deploy=True)
    finally:
        del os.environ[DEPLOYING_VARIABLE]
    # A cutover must not retire the running code in favor of code that cannot even be imported.
    load_project(celery_app="")
    return project


def _describe(project: Project, verdict: Verdict) -> None:
    verdict.request_timeout_s = project.request_timeout_s
    verdict.web = project.commands["web"]
    commands = {name: project.commands.get(name) for name in ("celery", "beat")}
    commands |= {f"process {name}": command for name, command in project.processes.items()}
    verdict.workers = {
        name: (command, graceful_signal(command)) for name, command in commands.items() if command
    }
    verdict.can_fork_beat = "beat" in project.commands
    schedules = {name: job["schedule"] for name, job in deploy_settings().jobs.items()}
    verdict.jobs = {name: (schedules[name], job[1]) for name, job in project.jobs.items()}
