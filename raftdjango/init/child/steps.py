"""The steps of `init` that run with the project's apps loaded. Each runs in its own process."""

from __future__ import annotations

import io
import re
from typing import TYPE_CHECKING

import django
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.files.storage import storages
from django.core.management import call_command

from raftdjango.init.dialog import say
from raftdjango.init.errors import InitError
from raftdjango.storage.backend import bucket_of
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from pathlib import Path


def reject_check_errors() -> None:
    """Fail if a system check reports an error. Warnings are shown after the last step instead."""
    django.setup()
    errors = [
        str(message)
        for message in checks.run_checks(databases=[])
        if message.is_serious() and not message.is_silenced()
    ]
    if errors:
        raise InitError("\n".join(errors))


def copy_database(*, path: Path, may_change_values: bool) -> None:
    """Copy the default database to a new SQLite file. This step runs with the old settings."""
    django.setup()
    from raftdjango.ops.conversion import Report, copy_to_sqlite

    def review(report: Report) -> None:
        if report.changes_data and not may_change_values:
            raise InitError("The database has gained values that SQLite cannot store exactly.")

    for step in copy_to_sqlite("default", path, say, review=review).next_steps:
        say(f"After init has finished: {step}")


def import_uploads(*, directory: Path, is_adopted: bool, mirror: bool) -> None:
    """Copy the files in `directory` into the default storage.

    With `mirror`, also replace or delete the outdated files from an earlier attempt.
    """
    if not is_adopted:
        # The raftnode refuses to start if one of its databases has yet to be adopted.
        settings.DATABASES["default"]["ENGINE"] = "django.db.backends.sqlite3"
    django.setup()
    call_command("raftfiles", "import", str(directory), overwrite=mirror)
    if mirror and (bucket := bucket_of(storages["default"])):
        for name in list(bucket.tables.names("", recursive=True)):
            if not (directory / name).exists():
                bucket.delete(name)


def adopt() -> None:
    """Convert the default database's file to a replicated database."""
    django.setup()
    from raftdjango.ops.adoption.in_place import adopt_in_place, needs_adopting

    if needs_adopting("default"):
        adopted = adopt_in_place("default", no_progress)
        say(f"The original file is kept as {adopted.original}.")
        for message in adopted.removed_work:
            say(message)


def migrate(*, labels: tuple[str, ...] | None) -> None:
    """Apply the migrations of these apps, or of all apps if `labels` is None."""
    django.setup()
    if labels is None:
        _migrate()
        return
    for config in apps.get_app_configs():
        if config.label in labels:
            _migrate(config.label)


def _migrate(*arguments: str) -> None:
    # Django names a failing migration only in its progress output, which is too long to show.
    output = io.StringIO()
    try:
        call_command("migrate", *arguments, interactive=False, no_color=True, stdout=output)
    except Exception as error:
        if unfinished := re.search(r"Applying (\S+)\.\.\.\s*\Z", output.getvalue()):
            error.add_note(f"The migration {unfinished[1]} failed with this error.")
        raise


def check() -> None:
    """Run the system checks and print their messages."""
    django.setup()
    call_command("check")
