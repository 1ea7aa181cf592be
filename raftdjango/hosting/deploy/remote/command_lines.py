"""Recognize the management commands in `DEPLOY["BUILD"]`, on any operating system."""

from __future__ import annotations

import shlex

ADDED_OPTIONS = {
    "collectstatic": ["--no-input", "--skip-checks"],
    # The packages come with compiled translations, which may be read-only links by now.
    "compilemessages": ["--ignore=.venv"],
}


def management_arguments(command: str) -> list[str]:
    """Return the arguments for manage.py, or an empty list if the command runs another program."""
    match shlex.split(command):
        case ["python" | "python3", *words]:
            return management_arguments(shlex.join(words))
        case ["manage.py" | "./manage.py", name, *rest]:
            return [name, *ADDED_OPTIONS.get(name, []), *rest]
    return []


def includes(commands: list[str], name: str) -> bool:
    """Return whether one of the command lines runs the given management command."""
    return any(management_arguments(command)[:1] == [name] for command in commands)
