"""`raftdjango convert`, which runs with the settings of the old database."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import handle_default_options

from raftdjango.cli import project
from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import Command
from raftdjango.cli.sites import find_manage_py
from raftdjango.init.manage_py import run_until_command
from raftdjango.ops.conversion.convert import copy_to_sqlite, inspect_source
from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.ops.conversion.report import Report


class Convert(Command):
    name = "convert"
    examples = ("raftdjango convert site.sqlite3", "raftdjango convert site.sqlite3 --dry-run")
    description = "Copies a database, such as PostgreSQL or MySQL, into a new SQLite file."
    arguments = (
        Argument("file", type=Path, metavar="FILE", help="The SQLite file to create."),
        Argument("--settings", help="The settings module that uses the old database."),
        Argument("--pythonpath", help="A directory to add to the Python path."),
        Argument("--database", default="default", help="The alias of the database to copy."),
        Argument("--dry-run", action="store_true", help="Only print the report."),
        Argument(
            "--accept-changes",
            action="store_true",
            help="Create the file even if values are changed or data is omitted.",
        ),
    )

    @classmethod
    def run_alone(cls, options: Namespace) -> None:
        if options.settings or os.environ.get("DJANGO_SETTINGS_MODULE"):
            project.import_from_working_directory()
        else:
            _use_manage_py(options)
        # Exit through an exception, so that the incomplete file is deleted.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            _load_project(options)
            _run(options)
        except KeyboardInterrupt:
            raise OperationAborted(
                "The conversion was interrupted. The source database is unchanged."
            ) from None


def _use_manage_py(options: Namespace) -> None:
    try:
        manage_py = find_manage_py(Path.cwd())
    except UsageError:
        return  # `_load_project()` asks for --settings.
    options.file = options.file.absolute()
    project.enter(manage_py, ["check"])
    run_until_command(manage_py)


def _load_project(options: Namespace) -> None:
    handle_default_options(options)
    if not os.environ.get("DJANGO_SETTINGS_MODULE"):
        raise OperationAborted(
            "Specify the project's settings module, for example: --settings mysite.settings"
        )
    try:
        _check_alias(options.database)
        django.setup()
    except (ImportError, ImproperlyConfigured) as error:
        raise OperationAborted(
            f"The project could not be loaded: {error}\nRun the command in the directory of "
            "manage.py, with the site's environment variables, and check --settings."
        ) from error


def _check_alias(alias: str) -> None:
    if alias not in settings.DATABASES:
        raise OperationAborted(
            f"DATABASES has no alias {alias!r}. Choose from: {', '.join(settings.DATABASES)}."
        )
    if str(settings.DATABASES[alias].get("ENGINE")).startswith("raftdjango."):
        raise OperationAborted(
            f"The database {alias!r} already uses raftdjango. Pass --settings with a module that "
            "still uses the old database, or run the command in a checkout from before the switch."
        )


def _run(options: Namespace) -> None:
    alias = options.database
    if options.dry_run:
        _review(inspect_source(alias, _say), accept_changes=True)
        _say("This was a dry run, so no file was created.")
        return
    review = partial(_review, accept_changes=options.accept_changes)
    copy_to_sqlite(alias, options.file, _say, review=review)
    adopt = ["python", "manage.py", "raftctl", "adopt", str(options.file)]
    if alias != "default":
        adopt += ["--database", alias]
    _say("The file does not include any writes made after this command started.")
    _say(f"To import it, switch to the raftdjango settings and run: {shlex.join(adopt)}")


def _review(report: Report, *, accept_changes: bool) -> None:
    _say("\n".join(report.lines()))
    if report.errors:
        raise OperationAborted("No file was created. Fix the problems above, and try again.")
    if report.changes_data and not accept_changes:
        raise OperationAborted(
            "No file was created, because the copy changes or omits data. If the changes above "
            "are acceptable, run the command again with --accept-changes."
        )


def _say(message: str) -> None:
    sys.stdout.write(f"{message}\n")
    sys.stdout.flush()
