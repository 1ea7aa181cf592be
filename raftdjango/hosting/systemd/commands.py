"""Turn the command lines in the settings into arguments that a unit can execute."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path

from django.core.management import get_commands

from raftdjango.ops.errors import OperationAborted


def find_program(program: str) -> str | None:
    """Return the absolute path of a program, preferring the project's virtual environment."""
    search_path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    executable = shutil.which(program, path=search_path)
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
