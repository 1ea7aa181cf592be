"""Calls the product's undo, and translates its answers into the judge's terms."""

from django.contrib.contenttypes.models import ContentType

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.history.finding import find_change
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.storage.tables import FILE_TABLE


def undo(commits, read_rows):
    """Undo the changes that have these commits. If a conflict stops that, skip the conflicts."""
    changes = [find_change(ChangeId(*commit)) for commit in commits]
    with plan_undo(changes) as plan:
        report = {
            "preview": [_describe(row) for row in plan.rows()],
            "conflicts": [repr(conflict) for conflict in plan.conflicts()],
            "counts": {_table(*name): counts._asdict() for name, counts in plan.counts.items()},
            "total": plan.total._asdict(),
            "rows_when_stopped": None,
        }
        try:
            result = plan.apply()
        except OperationAborted as error:
            if not report["conflicts"]:
                raise
            error.add_note("\n".join(report["conflicts"]))  # In case the second attempt fails.
            report["rows_when_stopped"] = read_rows()
            result = plan.apply(skip_conflicts=True)
    return report | {
        "commit": result.id,
        "written": result.counts._asdict(),
        "whole": result.whole,
        "rows": read_rows(),
    }


def _table(alias, table):
    if table == FILE_TABLE:
        return "upload" if alias == "files" else "logo"
    return table.removeprefix("undo_oracle_")


def _describe(row):
    values = {} if row.id.table == FILE_TABLE else dict(row.before or {})
    if "content_type_id" in values:
        values["content_type_id"] = ContentType.objects.get_for_id(values["content_type_id"]).model
    return {
        "table": _table(row.id.alias, row.id.table),
        "key": row.id.key[-1],
        "action": row.action.value,
        "values": values,
        "is_left": row.conflict is not None,
        "is_incomplete": row.is_incomplete,
    }
