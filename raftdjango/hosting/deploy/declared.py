"""Validate the jobs, processes and build commands in `DEPLOY`, as far as any computer can."""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.remote import command_lines
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from raftdjango.settings.deploy import DeploySettings

NAME_PATTERN = re.compile(r"(?!raftdjango-)[a-z0-9][a-z0-9_-]{0,49}")
SHELL_OPERATOR_PATTERN = re.compile(r"\|\|?|&&?|;|<|[12&]?>>?(&\d|/\S+)?")
INLINE_SCRIPT_PATTERN = re.compile(r"(\S*/)?(ba|da)?sh( -\w+)* -\w*c\w* ")


def check_jobs_and_processes(deploy: DeploySettings) -> None:
    """Raise `OperationAborted` if a name, a command or a schedule in `DEPLOY` is invalid."""
    for name, command in deploy.processes.items():
        _check_entry("PROCESSES", name, command)
    for name, job in deploy.jobs.items():
        _check_entry("JOBS", name, job["command"])
        try:
            Schedule.parse(job["schedule"])
        except ValueError as error:
            raise OperationAborted(
                f"DEPLOY['JOBS'][{name!r}] has the invalid schedule {job['schedule']!r}. {error}"
            ) from None


def check_build(commands: list[str]) -> None:
    """Raise `OperationAborted` if a command in `DEPLOY["BUILD"]` is invalid."""
    for position, command in enumerate(commands):
        setting = f"DEPLOY['BUILD'][{position}]"
        _check_command("BUILD", setting, command)
        if command_lines.includes([command], "migrate"):
            raise OperationAborted(
                f"{setting} would run 'migrate' on every machine, while the previous code is still "
                "serving. Remove the command, because the deploy applies the migrations itself."
            )


def _check_entry(key: str, name: object, command: str) -> None:
    setting = f"DEPLOY[{key!r}][{name!r}]"
    if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
        raise OperationAborted(
            f"{setting} has an invalid name. Use up to 50 lowercase letters, digits, hyphens and "
            "underscores, and don't begin with 'raftdjango-'."
        )
    _check_command(key, setting, command)


def _check_command(key: str, setting: str, command: str) -> None:
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    if not words:
        raise OperationAborted(f"The command of {setting} is empty or has an unclosed quote.")
    operators = list(filter(SHELL_OPERATOR_PATTERN.fullmatch, words))
    if key == "PROCESSES" and (operators or _shell_intercepts_signals(" ".join(words))):
        raise OperationAborted(
            f"The command of {setting} needs a shell, which must start the program with 'exec'. "
            "Otherwise, only the shell would receive SIGTERM, and every deploy would kill the "
            "program in the middle of its work. Use this form, without a pipeline: "
            "sh -c 'exec PROGRAM ARGUMENTS'"
        )
    if operators:
        raise OperationAborted(
            f"The command of {setting} contains {operators[0]!r}, but no shell interprets it. "
            f"Change the command to: sh -c {shlex.quote(command)}"
        )


def _shell_intercepts_signals(command: str) -> bool:
    return bool(INLINE_SCRIPT_PATTERN.match(command)) and not re.search(r"\b(exec|trap) ", command)
