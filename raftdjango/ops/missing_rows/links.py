"""Finds the links between tables, from SQLite's foreign keys and from Django's models.

The schema alone is not enough. Django implements `on_delete` in Python, so the schema does not show
what happens when a parent row is deleted. Some links are not in the schema at all: generic
relations, foreign keys with `db_constraint=False`, the path of a tree's node, and the link between
an uploaded file and its chunks.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.db import models
from django.db.models import ForeignObject

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import (
    fetch_all,
    fold_case,
    foreign_keys,
    has_table,
    unique_indexes,
)
from raftdjango.ops.missing_rows.trees import find_trees
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Mapping

    from raftdjango.formats.sql.schema import TableDefinition


class LinkKind(Enum):
    """The relationship between a child row and the parent row that it references."""

    DEPENDENT = auto()
    """The child cannot outlive the parent. It is deleted either with the parent or before it."""
    SUBCLASS = auto()
    """The child and the parent form a single object through multi-table inheritance."""
    MANY_TO_MANY = auto()
    """The child is a row in the auto-created through table of a `ManyToManyField`."""
    SET_NULL = auto()
    """Deleting the parent sets the child's foreign key to NULL."""
    SET_OTHER = auto()
    """Deleting the parent assigns the child to another parent, as `SET_DEFAULT` and `SET()` do."""
    UNMANAGED = auto()
    """Deleting the parent leaves the child with a dangling reference.

    This is a foreign key with `DO_NOTHING` and no constraint, or a generic foreign key to a model
    without a `GenericRelation`.
    """
    TREE = auto()
    """The child's materialized path extends the parent's path by one step."""
    FILE = auto()
    """The child's `FileField` names a file in a `ReplicatedStorage`."""


CASCADING_KINDS = {LinkKind.DEPENDENT, LinkKind.SUBCLASS, LinkKind.MANY_TO_MANY}
"""The kinds of link whose children are deleted, and therefore restored, with their parent."""


class Link(NamedTuple):
    """A reference from columns of a child table to columns of a parent table."""

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    kind: LinkKind
    templates: tuple[str, ...]
    """SQL templates that convert each child column for comparison with the parent column.

    The placeholder `{0}` or `{}` stands for the child column. A file's template has two
    expressions, the bucket and the name.
    """
    content_type: tuple[str, int] | None = None
    """For a generic relation, the child's content type column and the parent's content type id."""
    is_enforced: bool = True
    """Whether the link has a foreign key constraint in the database."""
    is_set_template: str = "{} IS NOT NULL"
    """An SQL template that is true if a child column contains a reference."""

    @property
    def child_columns(self) -> tuple[str, ...]:
        """All columns that determine the child's parent, including the content type."""
        return (*self.columns, self.content_type[0]) if self.content_type else self.columns

    def child_sql(self, alias: str) -> str:
        """Return the SQL expressions for the child's side of the link, separated by commas."""
        pairs = zip(self.templates, self.columns, strict=True)
        return ", ".join(template.format(_column_sql(alias, name)) for template, name in pairs)

    def parent_sql(self, alias: str) -> str:
        """Return the referenced columns of the parent, separated by commas."""
        return ", ".join(_column_sql(alias, name) for name in self.parent_columns)

    def is_set_sql(self, alias: str) -> str:
        """Return an SQL condition that is true if the child has a reference to the parent table."""
        terms = [self.is_set_template.format(_column_sql(alias, name)) for name in self.columns]
        if self.content_type:
            column, content_type_id = self.content_type
            terms.append(f"{_column_sql(alias, column)} = {content_type_id:d}")
        return " AND ".join(terms)

    def join_sql(self, child: str, parent: str) -> str:
        """Return the SQL condition that joins the table aliases `child` and `parent`."""
        return (
            f"({self.parent_sql(parent)}) = ({self.child_sql(child)}) AND {self.is_set_sql(child)}"
        )

    def is_orphan_sql(self) -> str:
        """Return an SQL condition that is true if the child `n` has no parent in `main`."""
        return (
            f"{self.is_set_sql('n')} AND NOT EXISTS"
            f" (SELECT 1 FROM main.{quote(self.parent)} AS p WHERE {self.join_sql('n', 'p')})"
        )


FILE_LINK = Link(
    child=CHUNK_TABLE,
    columns=("content",),
    parent=FILE_TABLE,
    parent_columns=("content",),
    kind=LinkKind.DEPENDENT,
    templates=("{}",),
    is_enforced=False,
)
_KINDS_BY_ACTION = {"SET NULL": LinkKind.SET_NULL, "SET DEFAULT": LinkKind.SET_OTHER}


class DeclaredLink(NamedTuple):
    """A link that the models declare. Its two tables may be in different databases."""

    link: Link
    child_model: Any
    parent_model: Any


def find_links(connection: sqlite3.Connection, tables: Mapping[str, TableDefinition]) -> list[Link]:
    """Return the links that a deletion follows. `tables` must be keyed by case-folded name."""
    links = {_columns_of(link): link for link in enforced_links(connection, tables)}
    for link, _, _ in declared_links(content_type_ids(connection)):
        if link.kind is not LinkKind.UNMANAGED:
            links.setdefault(_columns_of(link), link)
    return [
        link
        for link in (*links.values(), FILE_LINK)
        if has_columns(tables.get(link.child), link.columns)
        and has_columns(tables.get(link.parent), link.parent_columns)
    ]


def enforced_links(
    connection: sqlite3.Connection, tables: Mapping[str, TableDefinition]
) -> Iterator[Link]:
    """Yield the foreign key constraints between the given tables, with their models' kinds."""
    kinds = {
        _columns_of(link): link.kind
        for link, _, _ in _foreign_key_links()
        if link.kind is not LinkKind.UNMANAGED
    }
    for link in _schema_links(connection, tables):
        yield link._replace(kind=kinds.get(_columns_of(link), link.kind))


def declared_links(content_types: Mapping[tuple[str, str], int]) -> Iterator[DeclaredLink]:
    """Yield the links of all models, given the result of `content_type_ids()`."""
    yield from _foreign_key_links()
    generic = {_columns_of(found.link): found for found in _generic_key_links(content_types)}
    generic |= {_columns_of(found.link): found for found in _generic_relation_links(content_types)}
    yield from generic.values()
    yield from _tree_links()


def content_type_ids(connection: sqlite3.Connection) -> dict[tuple[str, str], int]:
    """Return the ids of a database's content types, keyed by app label and model name."""
    if not has_table(connection, "django_content_type"):
        return {}
    rows = fetch_all(connection, "SELECT app_label, model, id FROM main.django_content_type")
    return {(app_label, model_name): key for app_label, model_name, key in rows}


def _columns_of(link: Link) -> tuple[object, ...]:
    """Return a key that is equal for a model's link and the constraint that enforces it."""
    return link.child, link.columns, link.parent, link.content_type


def _column_sql(alias: str, name: str) -> str:
    """Return a quoted column name. Pass an empty alias to get the unqualified name for an index."""
    return f"{alias}.{quote(name)}" if alias else quote(name)


def has_columns(table: TableDefinition | None, columns: tuple[str, ...]) -> bool:
    """Return whether a table exists and has all of these columns."""
    declared = {fold_case(column.name) for column in table.all_columns} if table else set()
    return declared.issuperset(map(fold_case, columns))


def _schema_links(
    connection: sqlite3.Connection, tables: Mapping[str, TableDefinition]
) -> Iterator[Link]:
    """Yield a link for each foreign key constraint between the given tables."""
    for key in foreign_keys(connection):
        child = fold_case(key.child)
        parent = fold_case(key.parent)
        if child in tables and parent in tables:
            parent_columns = key.parent_columns or tables[parent].key_names
            yield Link(
                child=child,
                columns=key.columns,
                parent=parent,
                parent_columns=parent_columns,
                kind=_KINDS_BY_ACTION.get(key.on_delete, LinkKind.DEPENDENT),
                templates=_collation_templates(connection, parent, parent_columns),
            )


def _collation_templates(
    connection: sqlite3.Connection, parent: str, columns: tuple[str, ...]
) -> tuple[str, ...]:
    """Return SQL templates that apply the parent key's collations to the foreign key columns."""
    folded_columns = list(map(fold_case, columns))
    for index in unique_indexes(connection, parent):
        collations = dict(zip(map(fold_case, index.columns), index.collations, strict=True))
        if collations.keys() == set(folded_columns) and not index.is_partial:
            return tuple(f"{{}} COLLATE {quote(collations[name])}" for name in folded_columns)
    return ("{}",) * len(columns)


def _table_of(model: Any) -> str:
    return fold_case(model._meta.db_table)


def _foreign_key_links() -> Iterator[DeclaredLink]:
    """Yield a link for each `ForeignKey`, and for each `ForeignObject` with several columns."""
    for model in apps.get_models(include_auto_created=True):
        fields: list[Any] = model._meta.local_fields
        for field in fields:
            if not isinstance(field, ForeignObject) or isinstance(field.related_model, str):
                continue
            sources = field.local_related_fields
            targets = field.foreign_related_fields
            link = Link(
                child=_table_of(sources[0].model),
                columns=tuple(str(source.column) for source in sources),
                parent=_table_of(targets[0].model),
                parent_columns=tuple(str(target.column) for target in targets),
                kind=_kind_of(field),
                templates=("{}",) * len(sources),
                is_enforced=False,
            )
            yield DeclaredLink(link, model, field.related_model)


def _kind_of(field: Any) -> LinkKind:
    on_delete = field.remote_field.on_delete
    if on_delete is models.DO_NOTHING:
        return LinkKind.UNMANAGED
    if field.model._meta.auto_created:
        return LinkKind.MANY_TO_MANY
    if field.remote_field.parent_link:
        return LinkKind.SUBCLASS
    # The database-level actions DB_SET_NULL and DB_SET_DEFAULT were added in Django 6.1.
    if on_delete in {models.SET_NULL, getattr(models, "DB_SET_NULL", None)}:
        return LinkKind.SET_NULL
    # Only the handlers returned by `models.SET()` have a `deconstruct()` method.
    is_set = hasattr(on_delete, "deconstruct")
    if is_set or on_delete in {models.SET_DEFAULT, getattr(models, "DB_SET_DEFAULT", None)}:
        return LinkKind.SET_OTHER
    return LinkKind.DEPENDENT


def _private_fields(attribute: str) -> Iterator[tuple[Any, Any]]:
    """Yield each model's private fields that have an attribute, along with the model.

    The classes of the generic fields cannot be imported unless their app is installed.
    """
    for model in apps.get_models():
        for field in model._meta.private_fields:
            if hasattr(field, attribute):
                yield model, field


def _generic_key_links(content_types: Mapping[tuple[str, str], int]) -> Iterator[DeclaredLink]:
    """Yield a link from each `GenericForeignKey` to each model that has a content type."""
    for model, field in _private_fields("fk_field"):
        for parent in apps.get_models():
            type_id = content_types.get((parent._meta.app_label, str(parent._meta.model_name)))
            if type_id is not None and parent._meta.pk.column:  # A composite key has no column.
                names = field.ct_field, field.fk_field
                yield _generic_link(model, names, parent, type_id, LinkKind.UNMANAGED)


def _generic_relation_links(content_types: Mapping[tuple[str, str], int]) -> Iterator[DeclaredLink]:
    """Yield a link for each `GenericRelation`. Django cascades deletions through these fields."""
    for model, field in _private_fields("bulk_related_objects"):
        meta = field.model._meta
        type_meta = meta.concrete_model._meta if field.for_concrete_model else meta
        type_id = content_types.get((type_meta.app_label, type_meta.model_name))
        if type_id is not None:
            names = field.content_type_field_name, field.object_id_field_name
            yield _generic_link(field.related_model, names, model, type_id, LinkKind.DEPENDENT)


def _generic_link(
    child: Any, field_names: tuple[str, str], parent: Any, type_id: int, kind: LinkKind
) -> DeclaredLink:
    content_type, object_id = map(child._meta.get_field, field_names)
    link = Link(
        child=_table_of(object_id.model),
        columns=(object_id.column,),
        parent=_table_of(parent),
        parent_columns=(str(parent._meta.pk.column),),
        kind=kind,
        templates=(_object_id_template(parent._meta.pk),),
        content_type=(content_type.column, type_id),
        is_enforced=False,
    )
    return DeclaredLink(link, child, parent)


def _tree_links() -> Iterator[DeclaredLink]:
    """Yield the link from a node to its parent for each materialized-path tree."""
    for tree in find_trees().values():
        if step := tree.step_length:
            link = Link(
                child=tree.table,
                columns=(tree.root_column,),
                parent=tree.table,
                parent_columns=(tree.root_column,),
                kind=LinkKind.TREE,
                templates=(f"substr({{0}}, 1, length({{0}}) - {step:d})",),
                is_enforced=False,
                is_set_template=f"length({{}}) > {step:d}",
            )
            yield DeclaredLink(link, tree.model, tree.model)


def _object_id_template(primary_key: Any) -> str:
    """Return an SQL template that converts an object id to the format of the primary key.

    The object id may be stored as text, regardless of the type of the primary key.
    """
    while primary_key.is_relation:
        primary_key = primary_key.target_field
    if isinstance(primary_key, models.UUIDField):
        return "replace({}, '-', '')"
    if isinstance(primary_key, models.IntegerField):
        return "CAST({} AS INTEGER)"
    return "{}"
