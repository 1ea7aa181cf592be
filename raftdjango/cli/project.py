"""Load the project in this process as its `manage.py` would."""

from __future__ import annotations

import os
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import django
from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE, settings

from raftdjango.cli.sites import find_manage_py
from raftdjango.init.manage_py import run_until_command
from raftdjango.management.isolation import isolation
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.settings import missing_variables
from raftdjango.utils.advice import UPGRADE_STEPS

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.catalog import Entry


def import_from_working_directory() -> None:
    """Give the console script the import path that `python -m raftdjango` has."""
    with suppress(OSError):  # The working directory may have been deleted.
        if not sys.flags.safe_path and str(Path.cwd()) not in sys.path:
            sys.path.insert(0, str(Path.cwd()))


def enter(manage_py: Path, arguments: list[str]) -> None:
    """Make this process look as if it had been started with `python manage.py ARGUMENTS`."""
    if not sys.flags.safe_path:
        # With `python -m`, an app's own celery.py or email.py would hide the real package.
        del sys.path[0]
    sys.path.insert(0, str(manage_py.parent))
    os.chdir(manage_py.parent)
    sys.argv = [str(manage_py), *arguments]


def load_for(
    entry: Entry, target: Namespace, words: list[str], manage_py: Path, module: str | None
) -> None:
    """Set up Django with the settings that `sites.select_module()` has returned."""
    is_remote = entry.uses_ssh
    # Settings and apps recognize an operator command by the name `raftctl`. If manage.py passes its
    # arguments to another process, the invalid option keeps that process from running a command.
    marks = [missing_variables.REMOTE_SITE_OPTION] if is_remote else []
    enter(manage_py, ["raftctl", *marks, "--needs-the-project-virtualenv", entry.name, *words])
    if target.pythonpath:
        sys.path.insert(0, target.pythonpath)
    isolation.begin()
    isolation.command = "raftdjango"
    try:
        _set_up(manage_py, module)
    except Exception as error:
        if target.traceback:
            raise
        raise OperationAborted(missing_variables.explain(error) or _explain(error)) from None
    if not apps.is_installed("raftdjango"):
        advice = "select other settings with --site" if is_remote else "pass --settings"
        raise UsageError(
            f"The settings in {settings.SETTINGS_MODULE} do not use raftdjango. Run "
            f"'raftdjango init', or {advice}."
        )
    if module not in {None, settings.SETTINGS_MODULE}:
        raise UsageError(
            f"{manage_py} has loaded other settings than {module}. Make it choose its settings "
            "with os.environ.setdefault()."
        )


def load_in_container(arguments: list[str]) -> None:
    """Set up Django as `python manage.py ARGUMENTS` would, with the environment's settings."""
    manage_py = find_manage_py(Path.cwd())
    enter(manage_py, arguments)
    isolation.begin()
    _set_up(manage_py, os.environ.get(ENVIRONMENT_VARIABLE))
    if not apps.is_installed("raftdjango"):
        raise UsageError(
            f"The settings in {settings.SETTINGS_MODULE} do not use raftdjango. Run 'raftdjango "
            f"init --container', or set {ENVIRONMENT_VARIABLE} to the production settings."
        )


def _set_up(manage_py: Path, module: str | None) -> None:
    selection: dict[str, str] = {ENVIRONMENT_VARIABLE: module} if module else {}
    os.environ.update(selection)
    run_until_command(manage_py)
    os.environ.update(selection)
    django.setup()


def _explain(error: Exception) -> str:
    module = os.environ.get(ENVIRONMENT_VARIABLE, "manage.py")
    reason = "".join(traceback.format_exception_only(error)).strip()
    advice = "To see where the error occurred, add --traceback."
    if isinstance(error, ImportError) and f"{error.name}.".startswith("raftdjango."):
        advice = f"If you have just upgraded raftdjango, follow {UPGRADE_STEPS}. {advice}"
    elif isinstance(error, ModuleNotFoundError):
        if f"{module}.".startswith(f"{error.name}."):
            advice = "Correct the name of the settings module."
        else:
            advice = (
                f"This command uses {sys.executable}. Activate the project's virtual environment, "
                f"or install the missing package. {advice}"
            )
    return f"The project could not be loaded with {module}. {reason}\n{advice}"
