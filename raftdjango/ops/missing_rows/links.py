"""Finds the links between tables: SQLite's foreign keys, and what Django's models add to them.

Django carries out `on_delete` itself, so the schema does not say what a link does. And some links
are not in the schema at all: generic relations, foreign keys with `db_constraint=False`, and the
pieces of an uploaded file.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.db import models

from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fold_case, foreign_keys, has_table, unique_indexes
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Mapping

    from raftdjango.sql.schema import TableDefinition


class Kind(Enum):
    """What a child is to its parent."""

    DEPENDENT = auto()
    """The child cannot outlive its parent: it is deleted with it, or before it."""
    SUBCLASS = auto()
    """Both are one object of multi-table inheritance."""
    PAIR = auto()
    """The child is a row in the automatic table of a `ManyToManyField`."""
    SET_NULL = auto()
    SET_OTHER = auto()
    """The child gets another parent when this one is deleted."""


class Link(NamedTuple):
    """The columns by which the rows of one table refer to those of another."""

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    kind: Kind
    forms: tuple[str, ...]
    """For each of `columns`, the SQL that makes it comparable with the parent's, around `{}`."""
    content_type: tuple[str, int] | None = None
    """For a generic relation, the child's column that must have this value."""
    is_enforced: bool = True

    def child_sql(self, alias: str) -> str:
        """Return the list of the child's values that refer to the parent."""
        pairs = zip(self.forms, self.columns, strict=True)
        return ", ".join(form.format(_column(alias, name)) for form, name in pairs)

    def parent_sql(self, alias: str) -> str:
        """Return the list of the parent's values that children refer to."""
        return ", ".join(_column(alias, name) for name in self.parent_columns)

    def is_set_sql(self, alias: str) -> str:
        """Return the condition that a child refers to some row of the parent's table."""
        terms = [f"{alias}.{quote(name)} IS NOT NULL" for name in self.columns]
        if self.content_type:
            terms.append(f"{alias}.{quote(self.content_type[0])} = {self.content_type[1]:d}")
        return " AND ".join(terms)

    def join_sql(self, child: str, parent: str) -> str:
        """Return the condition that a child refers to a parent."""
        return (
            f"({self.parent_sql(parent)}) = ({self.child_sql(child)}) AND {self.is_set_sql(child)}"
        )


FILE_LINK = Link(
    CHUNK_TABLE, ("content",), FILE_TABLE, ("content",), Kind.DEPENDENT, ("{}",), is_enforced=False
)
_ACTIONS = {"SET NULL": Kind.SET_NULL, "SET DEFAULT": Kind.SET_OTHER}


def find_links(connection: sqlite3.Connection, tables: Mapping[str, TableDefinition]) -> list[Link]:
    """Return the links between these tables, whose keys have gone through `fold_case()`."""
    found: dict[tuple[str, tuple[str, ...], str], Link] = {}
    for key in foreign_keys(connection):
        child, parent = fold_case(key.child), fold_case(key.parent)
        if child in tables and parent in tables:
            columns = key.parent_columns or tables[parent].key_names
            kind = _ACTIONS.get(key.on_delete, Kind.DEPENDENT)
            forms = _collated(connection, parent, columns)
            found[child, key.columns, parent] = Link(
                child, key.columns, parent, columns, kind, forms
            )
    for link, deletes_nothing in _model_links():
        place = link.child, link.columns, link.parent
        if deletes_nothing:
            continue
        if place in found:
            found[place] = found[place]._replace(kind=link.kind)
        else:
            found[place] = link
    return [
        link
        for link in (*found.values(), *_generic_links(connection), FILE_LINK)
        if _has(tables.get(link.child), link.columns)
        and _has(tables.get(link.parent), link.parent_columns)
    ]


def _column(alias: str, name: str) -> str:
    """Return a column's SQL. An index needs it without an alias."""
    return f"{alias}.{quote(name)}" if alias else quote(name)


def _has(table: TableDefinition | None, columns: tuple[str, ...]) -> bool:
    declared = {fold_case(column.name) for column in table.all_columns} if table else set()
    return declared.issuperset(map(fold_case, columns))


def _collated(
    connection: sqlite3.Connection, parent: str, columns: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the forms of a foreign key's columns, which the parent's collation compares."""
    wanted = list(map(fold_case, columns))
    for index in unique_indexes(connection, parent):
        collations = dict(zip(map(fold_case, index.columns), index.collations, strict=True))
        if collations.keys() == set(wanted) and not index.is_partial:
            return tuple(f"{{}} COLLATE {quote(collations[name])}" for name in wanted)
    return ("{}",) * len(columns)


def _table(model: Any) -> str:
    return fold_case(model._meta.db_table)


def _model_links() -> Iterator[tuple[Link, bool]]:
    """Yield the link of each `ForeignKey`, and whether Django leaves its children alone."""
    for model in apps.get_models(include_auto_created=True):
        for field in model._meta.local_fields:
            if isinstance(field, models.ForeignKey) and not isinstance(field.related_model, str):
                target: Any = field.target_field
                link = Link(
                    _table(model),
                    (str(field.column),),
                    _table(target.model),
                    (target.column,),
                    _kind(field),
                    ("{}",),
                    is_enforced=False,
                )
                yield link, field.remote_field.on_delete is models.DO_NOTHING


def _kind(field: Any) -> Kind:
    on_delete = field.remote_field.on_delete
    if field.model._meta.auto_created:
        return Kind.PAIR
    if field.remote_field.parent_link:
        return Kind.SUBCLASS
    # Django 6.1 adds actions that the database carries out.
    if on_delete in {models.SET_NULL, getattr(models, "DB_SET_NULL", None)}:
        return Kind.SET_NULL
    is_set = hasattr(on_delete, "deconstruct")  # Only the result of `SET()` has this method.
    if is_set or on_delete in {models.SET_DEFAULT, getattr(models, "DB_SET_DEFAULT", None)}:
        return Kind.SET_OTHER
    return Kind.DEPENDENT


def _generic_links(connection: sqlite3.Connection) -> Iterator[Link]:
    """Yield the link of each `GenericRelation`, whose rows Django deletes with their object."""
    if not has_table(connection, "django_content_type"):
        return
    rows = connection.execute("SELECT app_label, model, id FROM main.django_content_type")
    types = {(label, name): key for label, name, key in rows}
    for model in apps.get_models():
        relations: list[Any] = list(model._meta.private_fields)
        for field in relations:
            if not hasattr(field, "bulk_related_objects"):
                continue
            meta = field.model._meta
            named = meta.concrete_model._meta if field.for_concrete_model else meta
            if (content_type := types.get((named.app_label, named.model_name))) is None:
                continue
            get_field = field.related_model._meta.get_field
            object_id = get_field(field.object_id_field_name)
            yield Link(
                _table(object_id.model),
                (object_id.column,),
                _table(model),
                (str(meta.pk.column),),
                Kind.DEPENDENT,
                (_generic_form(meta.pk),),
                (get_field(field.content_type_field_name).column, content_type),
                is_enforced=False,
            )


def _generic_form(key: Any) -> str:
    """Return the form of an object id, which may be a text whatever the object's key is."""
    while key.is_relation:
        key = key.target_field
    if isinstance(key, models.UUIDField):
        return "replace({}, '-', '')"
    return "CAST({} AS INTEGER)" if isinstance(key, models.IntegerField) else "{}"
