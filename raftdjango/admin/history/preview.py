"""Turns a job's report into what its user may see, and decides whether the user may undo it."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from django import forms
from django.conf import settings
from django.contrib.admin.utils import display_for_field
from django.core.exceptions import ValidationError
from django.db import connections, models
from django.utils import timezone
from django.utils.text import Truncator
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from raftdjango.admin.history.changelist import describe_visible_part, to_datetime
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.history.changes import Change, ChangeId, ChangeKind, TableCount
from raftdjango.ops.history.naming import TableNames, user_names
from raftdjango.ops.undo.conflicts import blocking_change, describe_conflict
from raftdjango.ops.undo.display import LONG_CHANGE_S
from raftdjango.ops.undo.rows import Action, Conflict, Counts, Reason, RowId
from raftdjango.storage.tables import FILE_TABLE
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.http import QueryDict

    from raftdjango.admin.history.access import Access

OPEN_ROWS_MAX = 3
"""If a table has more rows than this, its added and deleted rows are collapsed."""
LABEL_LENGTH_MAX = 60
VERBS = {Action.RESTORE: _("deleted"), Action.REVERT: _("updated"), Action.REMOVE: _("added")}
"""What the change did to a row, for each action of the undo."""


class UndoForm(forms.Form):
    """The questions that the user must answer before an undo."""

    skip_conflicts = forms.BooleanField(
        label=_("Leave the rows that cannot be undone as they are.")
    )
    cache = forms.ChoiceField(
        label=_("The site's cache may still hold the values from before the undo."),
        widget=forms.RadioSelect,
        choices=[
            (
                "empty",
                _(
                    "Empty the cache. Everyone stays logged in, but anything else that the site "
                    "keeps only there is lost."
                ),
            ),
            ("keep", _("Keep the cache. Pages may show outdated values until they expire.")),
        ],
    )


class Cell(NamedTuple):
    """The values of one field. `now` is empty unless the field has changed again."""

    name: str
    before: str
    after: str
    now: str


class _Table:
    """A table of one database, as a user may see it."""

    def __init__(self, access: Access, names: TableNames, alias: str, name: str) -> None:
        self.alias = alias
        self.name = name
        self.noun = names.noun(name)
        model = names.model(name)
        self.rights = access.rights(alias, model)
        fields = model._meta.local_concrete_fields if model else ()
        self._fields: dict[str, Any] = {fold_case(str(field.column)): field for field in fields}
        self.file_columns = [
            column for column, field in self._fields.items() if isinstance(field, models.FileField)
        ]

    def field_name(self, column: str) -> str:
        field = self._fields.get(fold_case(column))
        return str(field.name) if field else column

    def shows(self, column: str) -> bool:
        return self.rights is not None and self.rights.shows(self.field_name(column))

    def title(self, column: str) -> str:
        field = self._fields.get(fold_case(column))
        if not self.shows(column):
            return gettext("a field that the admin does not show")
        return str(field.verbose_name) if field else column

    def label(self, values: dict[str, Any]) -> str:
        """Return a row's first visible text. Its `__str__()` could reveal a hidden field."""
        for column, value in values.items():
            field: Any = self._fields.get(fold_case(column))
            is_text = isinstance(field, models.CharField | models.TextField) and not field.choices
            is_label = is_text and not field.primary_key and self.shows(column)
            if is_label and value and value != gettext("(hidden)"):
                return Truncator(str(value)).chars(LABEL_LENGTH_MAX)
        return ""

    def display(self, column: str, value: Any) -> str:
        """Format a stored value as the rest of the admin does, but always as plain text."""
        field = self._fields.get(fold_case(column))
        if value in (None, ""):
            return "-" if value is None else gettext("(empty)")
        if isinstance(field, models.BooleanField) and value in (0, 1):
            return gettext("Yes") if value else gettext("No")
        if isinstance(field, models.DateField):
            with suppress(ValidationError, TypeError, OverflowError):
                return str(display_for_field(self._aware(field.to_python(value)), field, "-"))
        choices = {str(key): label for key, label in getattr(field, "flatchoices", ())}
        return str(choices.get(str(value), value))

    def _aware(self, value: Any) -> Any:
        if settings.USE_TZ and isinstance(value, datetime) and timezone.is_naive(value):
            return timezone.make_aware(value, connections[self.alias].timezone)
        return value


class Preview:
    """A change and the plan for its undo, as far as a user may see them."""

    def __init__(self, access: Access, report: dict[str, Any]) -> None:
        self._access = access
        self._report = report
        self._names = TableNames()
        self._plan = report["preview"]
        self._tables = [
            (self._table(table["alias"], table["name"]), Counts(*table["counts"]), table)
            for table in self._plan["tables"]
        ]
        self._visible_tables = [entry for entry in self._tables if entry[0].rights]

    def _table(self, alias: str, name: str) -> _Table:
        return _Table(self._access, self._names, alias, name)

    def phrases(self) -> list[str]:
        """Describe the part of the change that the user may see."""
        summary = self._report["change"]
        change = Change(
            id=ChangeId.parse(self._report["id"]),
            origin_id=b"",
            origin=None,
            time_ms=summary["time_ms"],
            last_time_ms=summary["time_ms"],
            machine="",
            kind=ChangeKind(summary["kind"]),
            commits={},
            counts={
                alias: {name: TableCount(*count) for name, count in tables.items()}
                for alias, tables in summary["counts"].items()
            },
        )
        return describe_visible_part(self._access, self._names, change)

    def form(self, data: QueryDict | None = None) -> UndoForm:
        """Return a form with the questions that apply to this undo."""
        form = UndoForm(data)
        if not any(counts.left for _, counts, _ in self._tables):
            del form.fields["skip_conflicts"]
        if not self._plan["has_cache"]:
            del form.fields["cache"]
        return form

    def context(self) -> dict[str, Any]:
        """Return the template context, apart from the form."""
        summary = self._report["change"]
        conflicts = list(self._conflicts())
        is_long = summary["duration_s"] >= LONG_CHANGE_S
        return {
            "time": to_datetime(summary["time_ms"]),
            "author": user_names([summary["user"]])[summary["user"]],
            "origin": summary["origin"],
            "commit_count": summary["commit_count"],
            "duration": is_long and format_duration(summary["duration_s"]),
            "undone_by": summary["undone_by"],
            "phrases": self.phrases(),
            "digest": self._plan["digest"],
            "has_changed": self._report.get("has_changed"),
            "effects": list(self._effects()),
            "notes": self._notes(),
            "conflicts": conflicts,
            "conflict_count": sum(counts.left for _, counts, _ in self._visible_tables),
            "has_blocking_change": any(conflict["is_blocking"] for conflict in conflicts),
            "tables": [_table_context(*entry) for entry in self._visible_tables],
        }

    # -- Permissions ---------------------------------------------------------------------------

    def obstacles(self) -> list[str]:
        """Return the reasons why the user cannot undo the change, apart from its own permission."""
        if self._has_hidden_part():
            return [gettext("You cannot undo this change, because you may not view all of it.")]
        if not any(counts.writes for _, counts, _ in self._tables):
            if any(counts.left for _, counts, _ in self._tables):
                return [gettext("No part of this change can be undone at the moment.")]
            return [gettext("Nothing is left to undo.")]
        return [text for entry in self._visible_tables for text in _missing_permissions(*entry)]

    def _has_hidden_part(self) -> bool:
        hidden = {table.name for table, _, _ in self._tables if not table.rights}
        # Django has no permissions for uploads. Whoever may write a row may write its files.
        if any(table.file_columns and counts.writes for table, counts, _ in self._visible_tables):
            hidden.discard(FILE_TABLE)
        return bool(hidden)

    # -- Text ----------------------------------------------------------------------------------

    def _effects(self) -> Iterator[str]:
        for table, counts, _data in self._visible_tables:
            for number, message in (
                (counts.restore, gettext("bring back %(rows)s")),
                (counts.revert, gettext("return %(rows)s to the earlier values")),
                (counts.remove, gettext("delete %(rows)s")),
                (counts.incomplete, gettext("leave %(rows)s without some related rows")),
            ):
                if number:
                    yield message % {"rows": table.noun.counted(number)}

    def _notes(self) -> list[str]:
        """Return the remarks on the visible tables, such as files that an undo cannot restore."""
        visible = {
            table.name
            for table, _, _ in self._visible_tables
            if all(map(table.shows, table.file_columns))
        }
        return [text for name, text in self._plan["notes"] if name in visible]

    def _conflicts(self) -> Iterator[dict[str, Any]]:
        for stored in self._plan["conflicts"]:
            row = RowId(*stored["row"])
            table = self._table(row.alias, row.table)
            if not table.rights:
                continue
            conflict = Conflict(
                row,
                Reason(stored["reason"]),
                columns=tuple(dict.fromkeys(map(table.title, stored["columns"]))),
                other=stored["other"] and RowId(*stored["other"]),
                later=stored["later"],
                detail=self._detail(row.alias, stored),
            )
            yield {
                "text": describe_conflict(conflict, self._name_row),
                "later": conflict.later,
                "is_blocking": blocking_change(conflict),
            }

    def _detail(self, alias: str, conflict: dict[str, Any]) -> str:
        """Return a conflict's detail, which is SQLite's message or the name of a table."""
        detail = str(conflict["detail"])
        if self._access.is_superuser:
            return detail
        if conflict["reason"] == Reason.CONSTRAINT:
            # The message can name any table, and a trigger's message can quote any value.
            return gettext("a superuser can see how")
        return detail if self._table(alias, detail).rights else gettext("(hidden)")

    def _name_row(self, row: RowId) -> str:
        table = self._table(row.alias, row.table)
        if not table.rights:
            return gettext("something that you may not view")
        return f"{table.noun.singular} {row.key}"


def _missing_permissions(table: _Table, counts: Counts, data: dict[str, Any]) -> Iterator[str]:
    assert table.rights is not None
    fields = set(map(table.field_name, data["reverted_columns"]))
    for is_needed, action, message in (
        (counts.restore, "add", gettext("You cannot undo this, because you may not add %s.")),
        (
            counts.revert or fields,
            "change",
            gettext("You cannot undo this, because you may not change %s."),
        ),
        (counts.remove, "delete", gettext("You cannot undo this, because you may not delete %s.")),
    ):
        if is_needed and action not in table.rights.actions:
            yield message % table.noun.plural
    if "change" in table.rights.actions and fields & table.rights.read_only:
        message = gettext("You cannot undo this, because you may not edit some fields of %s.")
        yield message % table.noun.plural


def _table_context(table: _Table, counts: Counts, data: dict[str, Any]) -> dict[str, Any]:
    rows = data["rows"]
    return {
        "title": table.noun.plural,
        "rows": [_row_context(table, row, is_open=len(rows) <= OPEN_ROWS_MAX) for row in rows],
        "omitted": counts.writes + counts.left - len(rows),
    }


def _row_context(table: _Table, row: dict[str, Any], *, is_open: bool) -> dict[str, Any]:
    before, after, now = row["before"], row["after"], row["now"]
    columns = list(before | after)
    changed_again = {column for column in after if now.get(column, after[column]) != after[column]}
    return {
        "name": f"{table.noun.singular} {row['key']}",
        "label": table.label(now or before or after),
        "verb": VERBS[row["action"]],
        "has_conflict": row["has_conflict"],
        "has_before": row["action"] != Action.REMOVE,
        "has_after": row["action"] != Action.RESTORE,
        "has_hidden_fields": row["action"] == Action.REVERT and not all(map(table.shows, columns)),
        "is_open": is_open or row["action"] == Action.REVERT,
        "cells": [
            Cell(
                table.title(column),
                table.display(column, before.get(column)),
                table.display(column, after.get(column)),
                table.display(column, now[column]) if column in changed_again else "",
            )
            for column in filter(table.shows, columns)
        ],
    }


def result_context(result: dict[str, Any]) -> dict[str, Any]:
    """Return the template context for a finished undo."""
    counts = Counts(*result["counts"])
    whole = result["whole"]
    messages = [
        (whole, ngettext("%s row was undone.", "%s rows were undone.", whole)),
        (
            counts.incomplete,
            ngettext(
                "%s row is back without some related rows.",
                "%s rows are back without some related rows.",
                counts.incomplete,
            ),
        ),
        (
            counts.left,
            ngettext("%s row was left as it is.", "%s rows were left as they are.", counts.left),
        ),
        (
            result["altered"],
            ngettext(
                "The database's triggers have altered %s row.",
                "The database's triggers have altered %s rows.",
                result["altered"],
            ),
        ),
    ]
    sentences = [message % f"{number:,}" for number, message in messages if number]
    if result["is_cache_stale"]:
        sentences.append(gettext("The cache could not be emptied, and may hold outdated values."))
    return {"sentences": sentences, "is_partial": bool(counts.left), "undo_id": result["id"]}
