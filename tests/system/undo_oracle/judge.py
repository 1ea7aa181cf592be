"""Compares an undo with what the rules allow. Each function yields sentences about the faults."""

from collections import Counter

from tests.system.undo_oracle.states import (
    FILE_TABLES,
    PRIMARY_KEYS,
    SUBCLASSES,
    RowId,
    State,
    references_of,
)


def compare(expected, actual, subject):
    for row_id in expected.differences(actual):
        yield f"{subject}: {row_id} is {actual.get(row_id)}, not {expected.get(row_id)}."


def compare_with_stock(stock, result, report):
    for conflict in report["conflicts"]:
        yield f"No later request touched the rows, but there is a conflict: {conflict}."
    expected = Counter(stock.without_generated_keys())
    actual = Counter(result.without_generated_keys())
    for row in expected - actual:
        yield f"Only stock SQLite has {row}."
    for row in actual - expected:
        yield f"Stock SQLite does not have {row}."


def check_rows(expectation, result):
    """Check that each row is one that the rules allow."""
    now = expectation.now
    for row_id in now.differences(result):
        effect = expectation.effects.get(row_id)
        if effect is None:
            yield f"The change did not write {row_id}, but it is now {result.get(row_id)}."
        elif effect.is_blocked:
            yield f"A later write is lost: {row_id} was {effect.now}, and is {result.get(row_id)}."
        elif not effect.is_undone_in(result):
            yield f"Nobody wrote this row: {row_id} is {result.get(row_id)}, not {effect.undone}."
    for row_id, effect in expectation.effects.items():
        if row_id not in expectation.doubtful and not effect.is_undone_in(result):
            yield f"Nothing is in the way of {row_id}, but it is not {effect.undone}."


def check_structure(expectation, result):
    for (row_id, columns), allowed in expectation.wrong_references(result):
        parent = result.parents.get((row_id, columns))
        yield f"The parent of {row_id} through {columns} is {parent}, not one of {allowed}."
    for row_id in result.broken_nodes():
        yield f"The tree is broken at {row_id}: {result[row_id]}."
    left = _left_rows(expectation, result)
    undone = {row_id for row_id, row in expectation.effects.items() if row.matters} - left
    for row_id in expectation.effects:
        parts = {row_id, RowId(SUBCLASSES.get(row_id.table), row_id.label)}
        if parts & left and parts & undone:
            yield f"Only one of the tables of {row_id} was undone."


def _left_rows(expectation, result):
    return {
        row_id
        for row_id, effect in expectation.effects.items()
        if (effect.is_blocked and not effect.is_deleted)
        or (effect.matters and not effect.is_undone_in(result))
    }


def _places(effect):
    """Return each table and primary key by which the preview may name a row."""
    table = effect.id.table
    return {(table, image[PRIMARY_KEYS[table]]) for image in effect.images}


def check_conflicts(expectation, result, report):
    """Check that the conflicts are the rows that were left, and that they stopped the undo."""
    listed = {(row["table"], row["key"]) for row in report["preview"] if row["is_left"]}
    for row_id in _left_rows(expectation, result):
        if not _places(expectation.effects[row_id]) & listed:
            yield f"The preview does not say that {row_id} is left."
    doubtful = (_places(expectation.effects[row_id]) for row_id in expectation.doubtful)
    for place in listed.difference(*doubtful):
        yield f"The preview lists {place} as a conflict, but nothing is in its way."
    if bool(listed) != (report["rows_when_stopped"] is not None):
        yield f"The undo has {len(listed)} conflicts, but it {'ran' if listed else 'stopped'}."
    elif listed:
        stopped = State.parse(report["rows_when_stopped"])
        yield from compare(expectation.now, stopped, "After a conflict stopped the undo")


def _by_place(state):
    return {(row_id.table, row[PRIMARY_KEYS[row_id.table]]): row for row_id, row in state.items()}


def check_preview(now, result, report):
    """Check that the undo wrote exactly what the preview showed."""
    before, after = _by_place(now), _by_place(result)
    written = {
        place for place in before.keys() | after.keys() if before.get(place) != after.get(place)
    }
    shown = {}
    # A key can pass from a row that is removed to one that is restored.
    for row in sorted(report["preview"], key=lambda row: row["action"] != "remove"):
        if not row["is_left"]:
            shown[row["table"], row["key"]] = row
    for place in written ^ shown.keys():
        yield f"{place} is {'written, but not shown' if place in written else 'only shown'}."
    for place in written & shown.keys():
        if not _is_as_shown(shown[place], before.get(place), after.get(place)):
            yield f"The preview showed {shown[place]}, but the row is {after.get(place)}."


def _is_as_shown(shown, before, after):
    if shown["action"] == "remove" or after is None:
        return shown["action"] == "remove" and after is None
    if shown["table"] in FILE_TABLES:
        return True
    unchanged = before if shown["action"] == "revert" else {}
    # The label of a subclass's row is a copy of its parent's.
    copied = {"label": after["label"]} if shown["table"] in SUBCLASSES else {}
    return (unchanged or {}) | copied | shown["values"] == after


def check_counts(expectation, result, report):
    by_table = Counter()
    for row in report["preview"]:
        by_table[row["table"], "left" if row["is_left"] else row["action"]] += 1
        by_table[row["table"], "incomplete"] += row["is_incomplete"]
    total = Counter()
    for (_, name), number in by_table.items():
        total[name] += number
    reported = Counter(
        {
            (table, name): counts[name]
            for table, counts in report["counts"].items()
            for name in counts
        }
    )
    if reported != by_table or not total == Counter(report["total"]) == Counter(report["written"]):
        yield f"The rows are {by_table}, but the counts are {reported} and {report['written']}."
    if (
        report["whole"]
        != total["restore"] + total["revert"] + total["remove"] - total["incomplete"]
    ):
        yield f"{report['whole']} rows are said to be whole again, but the counts are {total}."
    incomplete = {(row["table"], row["key"]) for row in report["preview"] if row["is_incomplete"]}
    if incomplete and not total["left"]:
        yield f"No row is left, but {incomplete} are said to be incomplete."
    for parent, child in _missing_children(expectation, result):
        if not _places(expectation.effects[parent]) & incomplete:
            yield f"{parent} has returned without {child}, but is counted as whole."


def _missing_children(expectation, result):
    """Yield each restored row with each child that the change took from it, and that is left."""
    for child in _left_rows(expectation, result):
        effect = expectation.effects[child]
        for columns in references_of(child.table, effect.undone):
            parent = effect.writes[0].before.parents.get((child, columns))
            is_restored = parent in result and parent not in expectation.now
            is_missing = result.parents.get((child, columns)) != parent
            # A file is whole even if no row names it.
            if is_restored and is_missing and parent.table not in FILE_TABLES:
                yield parent, child


def check_undo(expectation, result, report):
    yield from check_rows(expectation, result)
    yield from check_structure(expectation, result)
    yield from check_conflicts(expectation, result, report)
    yield from check_preview(expectation.now, result, report)
    yield from check_counts(expectation, result, report)
