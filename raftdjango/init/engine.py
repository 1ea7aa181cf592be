"""Replaces an `ENGINE` that extends Django's SQLite backend, such as django-prometheus's.

The database is an ordinary SQLite file, so it is adopted in place. But the project loses whatever
that backend adds, and only the user can tell whether the site depends on it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import ENGINE
from raftdjango.init.errors import InitError
from raftdjango.init.text import literal

if TYPE_CHECKING:
    from raftdjango.init.dialog import Dialog
    from raftdjango.init.info import SettingsInfo


def describe_replacement(settings: SettingsInfo) -> str | None:
    """Return what a module loses with its engine, or None if it loses nothing."""
    engine = settings.extended_engine
    if engine is None:
        return None
    sentences = [
        f"{settings.module} uses the ENGINE {settings.database.backend}, which extends Django's "
        f"SQLite backend. {ENGINE} replaces it, so its additions stop working, such as any query "
        "metrics, SQL functions or PRAGMAs."
    ]
    if engine.attributes:
        sentences.append(f"The replaced backend defines: {', '.join(engine.attributes)}.")
    if engine.options:
        sentences.append(f"These keys are removed from OPTIONS: {', '.join(engine.options)}.")
    sentences.append(
        "To keep such additions, move them to a receiver of Django's connection_created signal."
    )
    return " ".join(sentences)


def confirm_replacement(settings: SettingsInfo, dialog: Dialog) -> None:
    """Raise `InitError` unless the user agrees to lose what the project's own engine adds."""
    description = describe_replacement(settings)
    if description is None:
        return
    if not dialog.confirm(f"{description} Replace the engine?", "--yes", default=True):
        raise InitError(f"A database can be replicated only with the engine {ENGINE}.")


def replacement_lines(settings: SettingsInfo) -> list[str]:
    """Return the statements that replace the engine. They must precede `configure()`."""
    if settings.extended_engine is None:
        return []
    database = 'DATABASES["default"]'
    lines = [f'{database}["ENGINE"] = {literal(ENGINE)}']
    lines += [
        f'{database}.get("OPTIONS", {{}}).pop({literal(key)}, None)'
        for key in settings.extended_engine.options
    ]
    return [f"{line}  # noqa: F405" for line in lines]
