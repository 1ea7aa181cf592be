"""Turns a conflict into plain text, which is not escaped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.ops.undo.display import format_value, is_secret
from raftdjango.ops.undo.rows import Reason
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.ops.history.changes import ChangeId
    from raftdjango.ops.history.naming import TableNames
    from raftdjango.ops.undo.rows import Conflict, RowId

_UNDOABLE_REASONS = frozenset(Reason) - {Reason.SAVED_AGAIN, Reason.MIGRATED}


def name_row(row: RowId, names: TableNames) -> str:
    """Return a phrase such as "ticket 7"."""
    model = names.model(row.table)
    column = str(model._meta.pk.column) if model else "key"
    values = [
        # A key can be a credential, such as an API token.
        str(value)
        if isinstance(value, str) and not is_secret(row.table, column, value)
        else format_value(row.table, column, value)
        for value in row.key
    ]
    return f"{names.noun(row.table).singular} {', '.join(values)}".rstrip()


def describe_conflict(conflict: Conflict, name: Callable[[RowId], str]) -> str:
    """Say why a row stays as it is. `name` returns what to call a row, as `name_row()` does."""
    messages = {
        Reason.CHANGED: gettext("%(row)s: %(later)s has changed %(columns)s."),
        Reason.SAVED_AGAIN: gettext(
            "%(row)s: %(later)s has saved the same values in %(columns)s again, perhaps on purpose."
        ),
        Reason.DELETED: gettext("%(row)s: %(later)s has deleted it."),
        Reason.KEY_TAKEN: gettext("%(row)s: %(later)s has given its key to another row."),
        Reason.CONSTRAINT: gettext(
            "%(row)s: its earlier values conflict with the current data (%(detail)s)."
        ),
        Reason.PARENT_GONE: gettext(
            "%(row)s: it referred to %(other)s, which %(later)s has deleted or moved."
        ),
        Reason.PARENT_REPLACED: gettext(
            "%(row)s: because of %(later)s, it would refer to %(other)s, which is not the row that "
            "it referred to before."
        ),
        Reason.REFERENCED: gettext("%(row)s: %(other)s refers to it."),
        Reason.FILE_REPLACED: gettext(
            "%(row)s: the file that it had in %(columns)s has been replaced, perhaps by someone "
            "else's upload."
        ),
        Reason.TREE_CHANGED: gettext("%(row)s: %(later)s has rearranged its tree."),
        Reason.MIGRATED: gettext(
            "%(row)s: a later migration has altered or written to the table %(detail)s, so the "
            "earlier values may no longer fit."
        ),
        Reason.UNRECORDED: gettext(
            "The earlier rows of the table %(detail)s are unknown, because it is a virtual table "
            "or a view, or because the change used REPLACE on it."
        ),
        Reason.DEPENDS: gettext(
            "%(row)s: it can only be undone together with %(other)s, which has a conflict."
        ),
        Reason.NOT_SELECTED: gettext(
            "%(row)s: it can only be undone together with %(other)s, whose model is not selected."
        ),
    }
    later = gettext("change %(id)s") if conflict.later else gettext("a later change")
    return messages[conflict.reason] % {
        "row": name(conflict.row),
        "other": name(conflict.other) if conflict.other else gettext("another row"),
        "later": later % {"id": conflict.later},
        "columns": ", ".join(conflict.columns),
        "detail": conflict.detail,
    }


def blocking_change(conflict: Conflict) -> ChangeId | None:
    """Return the later change whose undo would remove the cause of a conflict, if there is one."""
    return conflict.later if conflict.reason in _UNDOABLE_REASONS else None


def advise(conflict: Conflict, first_commit: int) -> str:
    """Say how an operator can resolve a conflict, or return "" if it follows from another one.

    `first_commit` is the log index of the change's first commit in the row's database.
    """
    if later := blocking_change(conflict):
        return gettext("If change %(id)s was a mistake too, %(undo)s first.") % {
            "id": later,
            "undo": instruction("undo", str(later)),
        }
    alias, table, _ = conflict.row
    point = first_commit - 1
    export = gettext(
        "To write the earlier data to an SQLite file from which you can copy values, %(export)s."
    ) % {"export": instruction("backup", "FILE", "--as-of", point, "--database", alias)}
    if conflict.reason is Reason.MIGRATED:
        restore = gettext("To migrate the deleted rows and restore them, %(restore)s.") % {
            "restore": instruction("restore", point, "--missing-rows", table, "--database", alias)
        }
        return f"{restore} {export}"
    messages = {
        Reason.UNRECORDED: export,
        Reason.SAVED_AGAIN: gettext("Check the row, and edit it if its values are wrong."),
        Reason.CONSTRAINT: gettext("Change or delete the row that has the same unique values."),
        Reason.REFERENCED: gettext("Delete the referring row, or give it another parent."),
        Reason.FILE_REPLACED: gettext("Move the newer file elsewhere."),
        Reason.NOT_SELECTED: gettext("Select that model too."),
    }
    return messages.get(conflict.reason, "")
