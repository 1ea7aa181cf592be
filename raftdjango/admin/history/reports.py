"""The work of a job: previews or undoes a change, and describes the outcome in the job's report.

A report covers all tables, because the user's permissions are checked whenever it is shown. It
contains no credentials, and only a sample of each table's rows.
"""

from __future__ import annotations

import json
import logging
from contextlib import contextmanager
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth import get_user_model
from django.contrib.contenttypes.models import ContentType
from django.db import DatabaseError
from django.utils import translation
from django.utils.crypto import salted_hmac
from django.utils.translation import gettext

from raftdjango.admin.history.jobs import Stage
from raftdjango.conf import get_settings
from raftdjango.formats.archive import ArchiveError
from raftdjango.models import History
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.history.finding import find_change
from raftdjango.ops.history.naming import TableNames, describe_origin
from raftdjango.ops.restore.caches import is_cache_in_use
from raftdjango.ops.undo.display import format_value, is_secret
from raftdjango.ops.undo.notes import undo_notes
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Action

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from raftdjango.admin.history.jobs import Job
    from raftdjango.ops.history.changes import Change
    from raftdjango.ops.undo.plan import UndoPlan
    from raftdjango.ops.undo.rows import Conflict, Row, RowId, Values

logger = logging.getLogger("raftdjango.admin")

SAMPLE_ROWS_MAX = 100
"""The number of conflicts, and of rows of each table, that a report includes."""
SAMPLE_BYTES_MAX = 500_000
"""The size of the samples of all tables together."""
TEXT_LENGTH_MAX = 300
CONTEXT_LENGTH = 60
"""How much of a long text is kept before its first changed character."""
PRIVILEGE_COLUMNS = ("is_staff", "is_superuser")


def preview(job: Job) -> None:
    """Preview the undo of a job's change."""
    with _reporting_errors(job), _plan(job) as plan:
        job.finish(Stage.PREVIEWED, preview=_describe_plan(plan))


def undo(job: Job, *, user: Any, skip_conflicts: bool, empties_cache: bool) -> None:
    """Undo a job's change, if that writes exactly what the job's preview has shown."""
    with _reporting_errors(job), _plan(job) as plan:
        # The user's permissions were checked against the preview.
        if _keyed_digest(plan) != job.report["preview"]["digest"]:
            job.finish(Stage.PREVIEWED, preview=_describe_plan(plan), has_changed=True)
            return
        outcome = gettext("The undo did not finish.")
        try:
            result = plan.apply(
                skip_conflicts=skip_conflicts,
                empties_cache=empties_cache,
                user=str(user.pk),
                asked_by=f"{user.get_username()} in the admin on {get_settings().node_id}",
                progress=job.step,
            )
            outcome = gettext("Undone by change %(id)s.") % {"id": result.id}
        finally:
            _log(user, job.report["id"], outcome)
        summary = {
            "id": result.id and str(result.id),
            "counts": result.counts,
            "whole": result.whole,
            "altered": result.altered,
            "is_cache_stale": bool(result.cache_errors),
        }
        job.finish(Stage.UNDONE, result=summary)


def _plan(job: Job) -> AbstractContextManager[UndoPlan]:
    progress = job.step(gettext("Finding the change"))
    change = find_change(ChangeId.parse(job.report["id"]), progress=progress)
    job.report["change"] = _describe_change(change)
    return plan_undo([change], progress=job.step)


@contextmanager
def _reporting_errors(job: Job) -> Iterator[None]:
    """Run a block in the user's language, and end the job if the block fails."""
    with translation.override(job.report["language"]):
        try:
            yield
        except (ArchiveError, OperationAborted, UsageError) as error:
            job.finish(Stage.FAILED, error=_printable("", "", str(error), length_max=2000))
        except Exception as error:
            job.finish(
                Stage.FAILED,
                error=gettext("%(error)s. The web server's log on %(node)s has the details.")
                % {"error": type(error).__name__, "node": get_settings().node_id},
            )
            raise


def _log(user: Any, change_id: str, outcome: str) -> None:
    try:
        LogEntry.objects.create(
            user_id=user.pk,
            content_type=ContentType.objects.get_for_model(History),
            object_id=change_id,
            object_repr=gettext("Undo of change %(id)s") % {"id": change_id},
            action_flag=CHANGE,
            change_message=outcome,
        )
    except DatabaseError as error:  # For example, the undo has removed this very user.
        logger.error("Could not record the undo of %s in the admin log: %s", change_id, error)


def _describe_change(change: Change) -> dict[str, Any]:
    return {
        "time_ms": change.time_ms,
        "duration_s": (change.last_time_ms - change.time_ms) / 1000,
        "commit_count": change.commit_count,
        "kind": change.kind,
        "user": change.origin.user if change.origin else "",
        "origin": describe_origin(change),
        "counts": {alias: dict(tables) for alias, tables in change.counts.items()},
        "undone_by": change.undone_by and str(change.undone_by),
    }


def _keyed_digest(plan: UndoPlan) -> str:
    """Return a digest for the form. A plain one would let a user test guesses of hidden values."""
    return salted_hmac(__name__, plan.digest, algorithm="sha256").hexdigest()


def _describe_plan(plan: UndoPlan) -> dict[str, Any]:
    names = TableNames()
    tables = {key: _TableSample(SAMPLE_BYTES_MAX // len(plan.counts)) for key in plan.counts}
    for row in plan.rows():
        tables[row.id.alias, row.id.table].add(row, names)
    return {
        "digest": _keyed_digest(plan),
        "has_cache": is_cache_in_use(),
        "notes": undo_notes(plan),
        "conflicts": [
            _describe_conflict(conflict, names)
            for conflict in islice(plan.conflicts(), SAMPLE_ROWS_MAX)
        ],
        "tables": [
            {
                "alias": alias,
                "name": name,
                "counts": plan.counts[alias, name],
                "reverted_columns": sorted(sample.reverted_columns),
                "rows": sample.rows,
            }
            for (alias, name), sample in tables.items()
        ],
    }


class _TableSample:
    """Collects the first rows of a table, and the columns that the user must be able to edit."""

    def __init__(self, bytes_max: int) -> None:
        self.rows: list[dict[str, Any]] = []
        self.reverted_columns: set[str] = set()
        self._free_bytes = bytes_max

    def add(self, row: Row, names: TableNames) -> None:
        if row.action is Action.REVERT and not row.conflict:
            self.reverted_columns.update(row.before or ())
        elif row.before and not row.conflict and names.model(row.id.table) in _user_models():
            # Bringing back an account grants its privileges again.
            self.reverted_columns.update(filter(row.before.get, PRIVILEGE_COLUMNS))
        if len(self.rows) < SAMPLE_ROWS_MAX and self._free_bytes > 0:
            self.rows.append(_describe_row(row, names))
            self._free_bytes -= len(json.dumps(self.rows[-1]))


def _user_models() -> list[Any]:
    """Return the models whose tables have the columns of a user."""
    model = get_user_model()
    return [model, *model._meta.get_parent_list()]


def _describe_row(row: Row, names: TableNames) -> dict[str, Any]:
    before = row.before or {}
    after = row.after or {}
    starts = {column: _excerpt_start(before[column], after.get(column)) for column in before}

    def printable(values: Values) -> dict[str, Any]:
        return {
            column: _printable(row.id.table, column, value, starts.get(column, 0))
            for column, value in values.items()
        }

    now = {} if row.action is Action.RESTORE else row.now or {}
    return {
        "key": _describe_id(row.id, names)[2],
        "action": row.action,
        "has_conflict": row.conflict is not None,
        "before": printable(before),
        "after": printable(after),
        "now": printable(now),
    }


def _describe_conflict(conflict: Conflict, names: TableNames) -> dict[str, Any]:
    return {
        "row": _describe_id(conflict.row, names),
        "other": conflict.other and _describe_id(conflict.other, names),
        "reason": conflict.reason,
        "columns": conflict.columns,
        "later": conflict.later and str(conflict.later),
        "detail": _printable("", "", conflict.detail),
    }


def _describe_id(row: RowId, names: TableNames) -> tuple[str, str, str]:
    """Return a row's alias, table and printable key. A key can be a credential too."""
    model = names.model(row.table)
    column = (model and model._meta.pk.column) or "key"
    key = ", ".join(str(_printable(row.table, column, value)) for value in row.key)
    return row.alias, row.table, key


def _excerpt_start(before: object, after: object) -> int:
    """Return the position from which to quote two long texts, so that their difference shows."""
    if not (isinstance(before, str) and isinstance(after, str)):
        return 0
    common_length = sum(takewhile(bool, map(str.__eq__, before, after)))
    return common_length - CONTEXT_LENGTH if common_length > TEXT_LENGTH_MAX - CONTEXT_LENGTH else 0


def _printable(
    table: str, column: str, value: object, start: int = 0, *, length_max: int = TEXT_LENGTH_MAX
) -> object:
    """Return a value that JSON can store, that is short, and that reveals no credential."""
    if is_secret(table, column, value) or not isinstance(value, str | int | float | None):
        return format_value(table, column, value, length_max=length_max)
    if not isinstance(value, str):
        return value
    end = start + length_max
    return ("…" if start else "") + value[start:end] + ("…" if len(value) > end else "")
