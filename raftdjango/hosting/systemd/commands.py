"""Turn the command lines in the settings into arguments that a unit can execute."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path

from django.core.management import get_commands

from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import deploy_settings


def find_entry_point() -> tuple[Path, list[str]]:
    """Return the project directory, and the Python arguments that run a management command."""
    script = Path(sys.argv[0]).absolute()
    if script.suffix == ".py" and script.name != "__main__.py":
        return script.parent, [script.name]
    return Path.cwd(), ["-m", "django"]


def job_command(name: str, manage: list[str], *options: str) -> list[str]:
    """Return the `raftonce` command line for an entry in `DEPLOY["JOBS"]`."""
    job = deploy_settings().jobs[name]
    program = resolve_command(job["command"], f"DEPLOY['JOBS'][{name!r}]", manage)
    schedule = " ".join(job["schedule"].split())
    raftonce = [*manage, "raftonce", f"--name={name}", f"--schedule={schedule}", "-v2"]
    return [*raftonce, *options, "--", *program]


def search_path() -> str:
    """Return a value for `PATH` that prefers the project's virtual environment."""
    return os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])


def find_program(program: str) -> str | None:
    """Return the absolute path of a program, preferring the project's virtual environment."""
    executable = shutil.which(program, path=search_path())
    return str(Path(executable).absolute()) if executable else None


def resolve_command(command: str, setting: str, manage: list[str]) -> list[str]:
    """Return the arguments for a job or a process. `manage` runs a management command."""
    words = shlex.split(command)
    match words:
        case ["manage.py" | "./manage.py", name, *rest] | ["python", "manage.py", name, *rest]:
            if name not in get_commands():
                raise OperationAborted(
                    f"{setting} runs the management command {name!r}, which does not exist. "
                    "Correct the name, or add the command's app to INSTALLED_APPS."
                )
            return [*manage, name, *rest]
    if executable := find_program(words[0]):
        return [executable, *words[1:]]
    raise OperationAborted(
        f"{setting} runs the program {words[0]!r}, which is not installed or not executable. Add "
        "it to the project's requirements or to DEPLOY['PACKAGES']. To run a management command, "
        "begin with 'manage.py'."
    )
