"""Run `raftctl` and the other operator commands even if `manage.py` fails to start.

With `manage.py`, Django imports every app's package and applies `LOGGING` before raftdjango can
intercept errors. This module runs an operator command without applying `LOGGING`, and skips
any apps that cannot be imported.
"""

from __future__ import annotations

import sys
from functools import partial

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandParser, handle_default_options

from raftdjango.integration.patches.commands import command_class
from raftdjango.management.isolation import isolation


def run_operator_command() -> None:
    """Load as much of the project as possible and run the command."""
    isolation.begin()
    parser = CommandParser(add_help=False, allow_abbrev=False, called_from_command_line=True)
    parser.add_argument("--settings")
    parser.add_argument("--pythonpath")
    handle_default_options(parser.parse_known_args(sys.argv[2:])[0])
    try:
        installed_apps = settings.INSTALLED_APPS
    except ImproperlyConfigured as error:
        sys.exit(
            f"{error}\nSpecify the project's settings module, for example: "
            "--settings mysite.settings"
        )
    apps.populate([entry for entry in installed_apps if _can_import(entry)])
    command = command_class("raftdjango", sys.argv[1])()
    command.run_from_argv(["python -m raftdjango", *sys.argv[1:]])


def _can_import(entry: str) -> bool:
    if isolation.attempt(f"Importing the app {entry}", partial(AppConfig.create, entry)):
        return True
    isolation.apps_without_models.append(entry)
    return False
