"""Find the data that a reversal would destroy, although the code to be deployed uses it.

If migrations were reset or renamed, the deployed migrations appear to be obsolete and their
replacements appear to be new. Reversing the former and applying the latter would give the right
schema, but without the data. Comparing the schemas cannot reveal that, so this module follows each
column through the operations. It also finds the data that the SQL of a pending migration drops.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from django.db import migrations

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from .reports import Column, Creations, Tables
    from .steps import Effect


def list_creations(effects: Sequence[Effect], existing: Tables) -> Creations:
    """Return what the pending operations of one database create."""
    return {
        "columns": [list(column) for effect in effects for column in effect.added],
        "models": [name for effect in effects if (name := _created_model(effect))],
        "code": [text for effect in effects if (text := _identify_code(effect.operation))],
        "duplicates": list(_find_duplicates(effects, existing)),
    }


def _find_duplicates(effects: Sequence[Effect], existing: Tables) -> Iterator[str]:
    columns = {(table.lower(), column) for table in existing for column in existing[table]}
    for effect in effects:
        if isinstance(effect.operation, migrations.RunSQL):
            return  # The statements may drop any column.
        is_new_field = isinstance(effect.operation, migrations.AddField)
        if is_new_field and effect.creates and not columns.isdisjoint(effect.added):
            yield effect.creates
        columns.difference_update(effect.removed)


def _created_model(effect: Effect) -> str | None:
    operation = effect.operation
    return (
        operation.name.lower()
        if isinstance(operation, migrations.CreateModel) and effect.added
        else None
    )


def _identify_code(operation: Any) -> str | None:
    """Return a text by which custom code can be recognized in a file that has another name."""
    if isinstance(operation, migrations.RunSQL):
        return _normalize(operation.sql)
    if isinstance(operation, migrations.RunPython) and hasattr(operation.code, "__code__"):
        # The bytecode would depend on the version of Python.
        code = operation.code.__code__
        strings = sorted(value for value in code.co_consts if isinstance(value, str))
        return ascii([code.co_name, sorted(code.co_names), strings])
    return None


def _statements(sql: Any) -> list[str]:
    items = sql if isinstance(sql, list | tuple) else [sql or ""]
    return [str(item[0] if isinstance(item, list | tuple) else item) for item in items]


def _normalize(sql: Any) -> str:
    text = "; ".join(_statements(sql))
    return " ".join(re.sub(r"""["'`\[\]]|\bmain\.""", "", text.lower()).split())


def _has_reverse_code(operation: Any) -> bool:
    if isinstance(operation, migrations.RunPython):
        return operation.reverse_code not in (None, migrations.RunPython.noop)
    return isinstance(operation, migrations.RunSQL) and bool(operation.reverse_sql)


def find_dropped_columns(effects: Sequence[Effect]) -> dict[Column, str]:
    """Return a label for each column that is missing or empty after reversing the operations.

    A column that was renamed is listed under both its first and its current name.
    """
    # Maps each changed column to the live column that its data came from, or to None if empty.
    sources: dict[Column, Column | None] = {}
    dropped: dict[Column, str] = {}
    for effect in reversed(effects):
        if _has_reverse_code(effect.operation):
            # The code is presumably there to fill the columns that have been recreated.
            sources = {column: source or column for column, source in sources.items()}
        dropped |= _reverse(effect, sources)
    return {column: label for column, label in dropped.items() if not sources.get(column)}


def _reverse(effect: Effect, sources: dict[Column, Column | None]) -> dict[Column, str]:
    """Update `sources` for one operation, and return the columns whose data it drops."""
    taken = {column: sources.pop(column, column) for column in effect.added}
    if len(effect.added) == len(effect.removed):  # The operation renames the columns.
        sources.update(zip(effect.removed, taken.values(), strict=True))
        return {}
    sources.update(dict.fromkeys(effect.removed))
    return {
        name: effect.creates or f"the column {'.'.join(column)}"
        for column, source in taken.items()
        if source
        for name in (column, source)
    }


def find_other_losses(
    effects: Sequence[Effect], needed: set[Column], creations: Creations
) -> Iterator[str]:
    """Yield a label for each moved model, and for the data that custom reverse code affects."""
    scripts = []
    tables = {table for table, _ in find_dropped_columns(effects)}
    for effect in reversed(effects):
        operation = effect.operation
        if _created_model(effect) in creations["models"] and effect.added[0][0] in tables:
            yield str(effect.creates)
        if _has_reverse_code(operation) and _identify_code(operation) in creations["code"]:
            yield f"the results of a {type(operation).__name__} operation that would run again"
        if isinstance(operation, migrations.RunSQL):
            scripts.append(_normalize(operation.reverse_sql))
    yield from _find_sql_losses("; ".join(scripts), needed)


def _find_sql_losses(sql: str, needed: set[Column]) -> Iterator[str]:
    tables = {table for table, _ in needed}
    yield from (
        f"the table {name}" for name in _dropped_tables(sql, "table|view") if name in tables
    )
    yield from (f"the column {'.'.join(name)}" for name in _dropped_columns(sql) if name in needed)


def find_sql_drops(effects: Sequence[Effect]) -> list[str]:
    """Return a label for each table and column that one migration's `RunSQL` operations drop.

    Tables without a model count too, because a model is often removed before its table.
    """
    sql = _normalize(
        [
            re.sub(r"(?s)('[^']*')|--[^\n]*|/\*.*?\*/", r"\1 ", statement)  # Remove comments.
            for effect in effects
            if isinstance(effect.operation, migrations.RunSQL)
            for statement in _statements(effect.operation.sql)
        ]
    )
    created = {effect.added[0][0] for effect in effects if _created_model(effect)}
    labels = [
        f"the table {table}"
        for table in _dropped_tables(sql, "table")
        if table not in created and not _is_temporary(table, sql)
    ]
    labels += [f"the column {table}.{column}" for table, column in _dropped_columns(sql)]
    return list(dict.fromkeys(labels))


def _is_temporary(table: str, sql: str) -> bool:
    """Return whether the statements create a table, or rename and copy it, and then drop it."""
    created = rf"create (\w+ )?table (if not exists )?(temp\.)?{table}"
    copied = rf"rename to {table}\b.*\bfrom {table}"
    dropped = rf"drop table (if exists )?(temp\.)?{table}"
    return bool(re.search(rf"\b({created}|{copied})\b.*\b{dropped}\b", sql))


def _dropped_tables(sql: str, kinds: str) -> Iterator[str]:
    for match in re.finditer(rf"\bdrop (?:{kinds}) (?:if exists )?(?:\w+\.)?(\w+)", sql):
        # SQLite's way to alter a table or a view is to replace it.
        replacement = rf"\b(rename to|into|create view( if not exists)?) {match[1]}\b"
        if not re.search(replacement, sql[match.end() :]):
            yield match[1]


def _dropped_columns(sql: str) -> Iterator[Column]:
    for match in re.finditer(r"\balter table (\w+) drop (?!constraint )(?:column )?(\w+)", sql):
        replacement = rf"\brename (column )?\w+ to {match[2]}\b"
        if not re.search(replacement, sql[match.end() :]):
            yield match[1], match[2]
