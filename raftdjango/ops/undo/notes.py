"""Describes what an undo cannot do by writing rows: files in other storages, and triggers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext

from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.missing_rows.files import format_names
from raftdjango.ops.undo.references import file_fields
from raftdjango.ops.undo.writing import project_triggers, written_tables
from raftdjango.storage.backend import bucket_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.ops.undo.plan import UndoPlan
    from raftdjango.ops.undo.rows import Values


class Note(NamedTuple):
    """A remark for the preview, in plain text that is not escaped."""

    table: str
    """The case-folded name of the table whose values the text may contain."""
    text: str


def undo_notes(plan: UndoPlan) -> list[Note]:
    """Return the effects of an undo that its rows don't show."""
    tables = {table for (_, table), counts in plan.counts.items() if counts.writes}
    notes = [
        Note(table, text)
        for table, field in file_fields()
        if table in tables and not bucket_of(field.storage)
        for text in _file_notes(plan, table, field)
    ]
    message = gettext("The trigger %(name)s may fire, as it does for any other write.")
    notes += [
        Note(fold_case(trigger.table), message % {"name": trigger.name})
        for alias in plan.aliases
        for trigger in project_triggers(plan.copy(alias), written_tables(plan.counts, alias))
    ]
    return list(dict.fromkeys(notes))


def _names(rows: Iterable[Values | None], field: Any) -> set[str]:
    names = {row.get(field.column) for row in rows if row}
    return {str(name) for name in names if name and name != field.default}


def _file_names(plan: UndoPlan, table: str, field: Any) -> tuple[set[str], set[str]]:
    """Return the names that the written rows had before the change, and after it."""
    return (
        _names((row.before for row in plan.rows(table) if not row.conflict), field),
        _names((row.after for row in plan.rows(table) if not row.conflict), field),
    )


def _file_notes(plan: UndoPlan, table: str, field: Any) -> Iterator[str]:
    returning, leaving = _file_names(plan, table, field)
    leaving_names = sorted(leaving - returning)
    label = f"{field.model._meta.label}.{field.name}"
    times = {name: plan.outside_files.time_ms(field, name) for name in sorted(returning - leaving)}
    if missing_names := [name for name, time_ms in times.items() if time_ms is None]:
        yield gettext(
            "The files of %(field)s are not in a database, so the undo cannot restore them. These "
            "files no longer exist: %(names)s."
        ) % {"field": label, "names": format_names(missing_names)}
    if unknown_names := [name for name, time_ms in times.items() if time_ms == 0]:
        yield gettext(
            "The storage of %(field)s does not report modification times. Check that these files "
            "have not been replaced: %(names)s."
        ) % {"field": label, "names": format_names(unknown_names)}
    if leaving_names:
        yield gettext(
            "The files of %(field)s are not in a database, so the undo does not delete these "
            "files: %(names)s."
        ) % {"field": label, "names": format_names(leaving_names)}
