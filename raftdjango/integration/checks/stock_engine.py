"""Detect database files whose triggers would not fire under Django's built-in SQLite backend.

Up to release 0.9, each trigger that writes to other tables was stored with a condition that is true
only under raftdjango's backend. `migrate` replaces that condition. If a project switches `ENGINE`
back to Django's backend before then, these triggers stop firing. A system check reports this
problem. Because web servers do not run system checks, opening such a file also raises an error.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION, FULL_CONDITION
from raftdjango.conf import ENGINE, replicated_aliases
from raftdjango.integration.checks.messages import error
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import see_help

if TYPE_CHECKING:
    from django.core.checks import CheckMessage

STOCK_ENGINE = "django.db.backends.sqlite3"
ADVICE = (
    f"Set ENGINE back to {ENGINE!r}, {instruction('backup', 'DIRECTORY')}, and use the backup as "
    f"your database. {see_help('guides/leaving')}"
)


@register(Tags.compatibility)
def check_stock_engine(**kwargs: Any) -> list[CheckMessage]:
    """Report plain SQLite databases whose triggers require raftdjango's backend (E039)."""
    messages = []
    for alias, config in settings.DATABASES.items():
        if config.get("ENGINE") != STOCK_ENGINE or _is_replicated(config.get("NAME")):
            continue
        uri = f"{Path(str(config.get('NAME'))).absolute().as_uri()}?mode=ro"
        try:
            with closing(sqlite3.connect(uri, uri=True)) as database:
                triggers = _disabled_triggers(database)
        except sqlite3.Error:
            continue  # The file may not exist yet.
        if triggers:
            messages.append(error("E039", _error_message(alias, triggers), ADVICE))
    return messages


@receiver(connection_created)
def reject_disabled_triggers(connection: Any, **kwargs: Any) -> None:
    """Reject a new plain SQLite connection if the database's triggers require raftdjango."""
    if connection.vendor != "sqlite" or hasattr(connection, "replication"):
        return
    name = connection.settings_dict["NAME"]
    if connection.alias not in settings.DATABASES or "mode=ro" in str(name) or _is_replicated(name):
        return
    try:
        triggers = _disabled_triggers(connection.connection)
    except sqlite3.Error:
        return  # Let the project's first query report the problem with the file.
    if triggers:
        connection.close()
        raise ImproperlyConfigured(f"{_error_message(connection.alias, triggers)} {ADVICE}")


def _is_replicated(name: object) -> bool:
    """Return whether a replicated database in `DATABASES` also uses this file.

    If so, the project is still using raftdjango and has not simply switched `ENGINE` back to
    Django's backend.
    """
    names = (settings.DATABASES[alias].get("NAME") for alias in replicated_aliases())
    return str(name) in map(str, names)


def _disabled_triggers(database: sqlite3.Connection) -> list[str]:
    """Return the names of the triggers that fire only with raftdjango's backend."""
    rows = database.execute(
        "SELECT name FROM sqlite_master"
        " WHERE type = 'trigger' AND instr(sql, ?) AND NOT instr(sql, ?)",
        [CONDITION, FULL_CONDITION],
    )
    return sorted(name for (name,) in rows)


def _error_message(alias: str, triggers: list[str]) -> str:
    return (
        f"DATABASES[{alias!r}] uses Django's built-in SQLite backend with a file from a raftdjango "
        f"cluster, so the following triggers would never fire: {', '.join(triggers)}."
    )
