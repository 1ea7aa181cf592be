"""Decide whether old code tolerates a migration operation that it does not know about.

Old code tolerates an operation if it can still create, read, update and delete its rows afterwards,
including the rows that new code writes. A wrong "yes" makes requests fail, whereas a wrong "no"
only pauses the site briefly. The rules are therefore an allow-list of exact classes.

The rules compare the names of tables and columns rather than those of models, because a migration
can give an existing table to a new model. Any change to a table that the old code does not use is
tolerated, except for a foreign key to a table that it does use: Django implements `on_delete` in
Python, so code that does not know about a foreign key cannot delete the rows that it refers to.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db import migrations, models

from .schema import own_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from .reports import Tables

HARMLESS_ARGUMENTS = frozenset(
    {
        "allow_unicode",
        "auto_created",
        "auto_now",
        "auto_now_add",
        "blank",
        "choices",
        "db_comment",
        "db_index",
        "default",
        "editable",
        "error_messages",
        "height_field",
        "help_text",
        "limit_choices_to",
        "related_name",
        "related_query_name",
        "serialize",
        "storage",
        "unique_for_date",
        "unique_for_month",
        "unique_for_year",
        "upload_to",
        "validators",
        "verbose_name",
        "width_field",
    }
)
"""The arguments of a field that don't affect which statements succeed."""


@dataclass(frozen=True)
class Change:
    """An operation, with its historical model before and after it."""

    operation: Any
    old_model: Any
    new_model: Any
    used: Tables
    """The tables that the old code uses."""

    @property
    def label(self) -> str:
        return str(self.old_model._meta.label)

    @property
    def is_table_used(self) -> bool:
        return self.old_model._meta.db_table in self.used


def is_used(field: Any, used: Tables) -> bool:
    """Return whether a field's column, or its many-to-many table, is among the given tables."""
    if through := own_table(field):
        return through._meta.db_table in used
    return field.column in used.get(field.model._meta.db_table, ())


def foreign_key_hazard(fields: Iterable[Any], used: Tables) -> str | None:
    """Return why one of the fields would prevent the old code from deleting rows, if any does."""
    for field in fields:
        if is_used(field, used):
            continue
        through = own_table(field)
        for key in through._meta.local_fields if through else [field]:
            if getattr(key, "db_constraint", False) and key.related_model._meta.db_table in used:
                return (
                    f"Code that does not know about {field} cannot delete the rows of "
                    f"{key.related_model._meta.label} that this field refers to."
                )
    return None


def fields_of(model: Any) -> list[Any]:
    """Return the fields that a model defines itself."""
    return [*model._meta.local_fields, *model._meta.local_many_to_many]


# -- Fields ----------------------------------------------------------------------------------------


def _add_field(change: Change) -> str | None:
    field = change.new_model._meta.get_field(change.operation.name)
    if hazard := foreign_key_hazard([field], change.used):
        return hazard
    if not change.is_table_used or field.many_to_many or is_used(field, change.used):
        return None
    return _insert_hazard(field)


def _insert_hazard(field: Any) -> str | None:
    """Return why a statement that omits a column could fail."""
    if field.generated:
        return f"The expression of {field} may fail for the rows that older code writes."
    if not _has_db_default(field):
        if field.null:
            return None
        return f"{field} has neither null=True nor a db_default, so older code cannot insert rows."
    if field.unique or field.is_relation:
        return f"The db_default of {field} may violate a constraint when older code inserts rows."
    return None


def _has_db_default(field: Any) -> bool:
    return (
        field.has_db_default() and getattr(field.db_default, "value", field.db_default) is not None
    )


def _remove_field(change: Change) -> str | None:
    field = change.old_model._meta.get_field(change.operation.name)
    return f"{field} is removed, but older code uses it." if is_used(field, change.used) else None


def _rename_field(change: Change) -> str | None:
    old = change.old_model._meta.get_field(change.operation.old_name)
    new = change.new_model._meta.get_field(change.operation.new_name)
    keeps_column = not old.many_to_many and old.column == new.column
    if keeps_column or not is_used(old, change.used):
        return None
    return f"{old} is renamed, but older code uses its previous name."


def _alter_field(change: Change) -> str | None:
    old = change.old_model._meta.get_field(change.operation.name)
    new = change.new_model._meta.get_field(change.operation.name)
    if not is_used(old, change.used):
        return _add_field(change)
    if names := sorted(changed_arguments(old, new) - _harmless_arguments(old, new)):
        return f"The definition of {old} changes ({', '.join(names)}), but older code relies on it."
    return None


def changed_arguments(old: Any, new: Any) -> set[str]:
    """Return the names of the arguments in which two fields differ."""
    before = _definition(old)
    after = _definition(new)
    return {name for name in before | after if before.get(name, ...) != after.get(name, ...)}


def _definition(field: Any) -> dict[str, Any]:
    _, path, args, kwargs = field.deconstruct()
    return {**kwargs, "type": (path, args), "db_column": field.column}


def _harmless_arguments(old: Any, new: Any) -> set[str]:
    names = set(HARMLESS_ARGUMENTS)
    # Since Django 6.1, `on_delete` can be part of the schema.
    names.update({"on_delete"}.intersection(old.non_db_attrs, new.non_db_attrs))
    # Changing a unique column also changes the columns that refer to it.
    if not new.unique and not new.is_relation:
        if _has_db_default(new):
            names.add("db_default")
        if old.max_length and (new.max_length is None or new.max_length > old.max_length):
            names.add("max_length")
    return names


# -- Tables ----------------------------------------------------------------------------------------


def _create_model(change: Change) -> str | None:
    return foreign_key_hazard(fields_of(change.new_model), change.used)


def _add_index(change: Change) -> str | None:
    index = change.operation.index
    if not change.is_table_used or (type(index) is models.Index and not index.expressions):
        return None
    return f"The index {index.name} has an expression or a custom class, so it may reject rows."


def _remove_constraint(change: Change) -> str | None:
    name = change.operation.name
    classes = [type(item) for item in change.old_model._meta.constraints if item.name == name]
    if not change.is_table_used or classes == [models.CheckConstraint]:
        return None
    # For example, `bulk_create(update_conflicts=True)` fails without the unique constraint.
    return f"The constraint {name} is removed, but older code may rely on it."


def _alter_model_table(change: Change) -> str | None:
    is_renamed = change.old_model._meta.db_table != change.new_model._meta.db_table
    if is_renamed and change.is_table_used:
        return f"The table of {change.label} is renamed, but older code uses its previous name."
    return None


def _if_table_is_used(message: str) -> Callable[[Change], str | None]:
    return lambda change: message.format(change.label) if change.is_table_used else None


def _tolerated(change: Change) -> None:
    return None


RULES: dict[type, Callable[[Change], str | None]] = {
    migrations.AddField: _add_field,
    migrations.AlterField: _alter_field,
    migrations.RemoveField: _remove_field,
    migrations.RenameField: _rename_field,
    migrations.CreateModel: _create_model,
    migrations.AlterModelTable: _alter_model_table,
    migrations.DeleteModel: _if_table_is_used("{} is deleted, but older code uses it."),
    # Even with `db_table`, this renames the content type and the columns of many-to-many tables.
    migrations.RenameModel: _if_table_is_used(
        "{} is renamed, but older code uses its previous name."
    ),
    migrations.AlterOrderWithRespectTo: _if_table_is_used(
        "The order_with_respect_to option of {} changes, which affects a required column."
    ),
    migrations.AlterUniqueTogether: _if_table_is_used(
        "The unique_together option of {} changes, but older code relies on it."
    ),
    migrations.AddConstraint: _if_table_is_used(
        "A new constraint on {} may reject the rows that older code writes."
    ),
    migrations.RemoveConstraint: _remove_constraint,
    migrations.AddIndex: _add_index,
    migrations.RemoveIndex: _tolerated,
    migrations.RenameIndex: _tolerated,
    migrations.AlterConstraint: _tolerated,
    migrations.AlterIndexTogether: _tolerated,
    migrations.AlterModelManagers: _tolerated,
    migrations.AlterModelOptions: _tolerated,
    migrations.AlterModelTableComment: _tolerated,
}
"""For each class of operation, a function that returns why old code would break, or None."""
