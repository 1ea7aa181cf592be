"""Finds what the models say about the site's tables: their references and `auto_now` columns.

`missing_rows/links.py` describes each link between two tables. This module adds the databases at
both ends, and the links from `FileField`s to the files in `ReplicatedStorage`.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.db import connections, models, router
from django.db.models.base import ModelState

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import group_of, is_cache_only, is_shard, replicated_aliases
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.missing_rows.links import (
    Link,
    LinkKind,
    content_type_ids,
    declared_links,
    enforced_links,
    has_columns,
)
from raftdjango.ops.missing_rows.scratch_tables import ordinary_tables
from raftdjango.shards.databases import is_sharded
from raftdjango.storage.backend import bucket_of
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Collection, Iterator, Mapping

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.missing_rows.links import DeclaredLink

    Schemas = Mapping[str, Mapping[str, TableDefinition]]


class Reference(NamedTuple):
    """A link, and the databases that have its child and its parent.

    If the parent may be in several databases, such as the shards, each has its own reference.
    """

    child_alias: str
    parent_alias: str
    link: Link


def find_references() -> list[Reference]:
    """Return the references between the tables that the replicated databases have now."""
    databases = {
        alias: live_database(alias)
        for alias in replicated_aliases()
        if not is_cache_only(group_of(alias))
    }
    schemas = {alias: ordinary_tables(database, "main") for alias, database in databases.items()}
    references = []
    for alias, database in databases.items():
        enforced = list(enforced_links(database, schemas[alias]))
        references += [Reference(alias, alias, link) for link in enforced]
        constrained = {(link.child, link.columns, link.parent) for link in enforced}
        for declared in declared_links(_content_types(alias, databases)):
            link = declared.link
            if (link.child, link.columns, link.parent) not in constrained:
                references += _unconstrained_references(declared, alias, schemas)
    return [*references, *_file_references(schemas)]


def live_database(alias: str) -> sqlite3.Connection:
    """Return the `sqlite3` connection to a database. Reads on it don't wait for the cluster."""
    connection = connections[alias]
    connection.ensure_connection()
    return replication_of(connection).capture.connection


def _content_types(
    alias: str, databases: Mapping[str, sqlite3.Connection]
) -> dict[tuple[str, str], int]:
    """Return the content types to which the generic foreign keys in a database refer."""
    if not apps.is_installed("django.contrib.contenttypes"):
        return {}
    if own := content_type_ids(databases[alias]):
        return own
    shared = databases.get(router.db_for_write(apps.get_model("contenttypes.ContentType")))
    return content_type_ids(shared) if shared else {}


def _unconstrained_references(
    declared: DeclaredLink, alias: str, schemas: Schemas
) -> Iterator[Reference]:
    link = declared.link
    if not has_columns(schemas[alias].get(link.child), link.child_columns):
        return
    for parent_alias in _parent_aliases(declared, alias, schemas):
        if has_columns(schemas.get(parent_alias, {}).get(link.parent), link.parent_columns):
            yield Reference(alias, parent_alias, link)


def _parent_aliases(declared: DeclaredLink, alias: str, aliases: Collection[str]) -> list[str]:
    """Return the databases in which Django may look for the parent of a row in `alias`."""
    if declared.link.kind in {LinkKind.TREE, LinkKind.SUBCLASS}:
        return [alias]
    if is_sharded(declared.parent_model):
        return [alias] if is_shard(alias) else list(filter(is_shard, aliases))
    # The routers get a child without values, because `__init__()` would run the project's code.
    child = object.__new__(declared.child_model)
    child._state = ModelState()
    child._state.db = alias
    try:
        return [router.db_for_write(declared.parent_model, instance=child)]
    except Exception:  # A router needs the row's values or the current request.
        return list(aliases)


def file_fields() -> Iterator[tuple[str, Any]]:
    """Yield each `FileField` with the case-folded name of its table."""
    for table, field in _columns():
        if isinstance(field, models.FileField):
            yield table, field


def _file_references(schemas: Schemas) -> Iterator[Reference]:
    for table, field in file_fields():
        bucket = bucket_of(field.storage)
        if bucket is None or FILE_TABLE not in schemas.get(bucket.database, {}):
            continue
        literal = bucket.name.replace("'", "''").replace("{", "{{").replace("}", "}}")
        link = Link(
            child=table,
            columns=(field.column,),
            parent=FILE_TABLE,
            parent_columns=("bucket", "name"),
            kind=LinkKind.FILE,
            templates=(f"'{literal}', {{}}",),
            is_enforced=False,
            is_set_template="ifnull({}, '') != ''",
        )
        for alias, tables in schemas.items():
            if has_columns(tables.get(table), link.columns):
                yield Reference(alias, bucket.database, link)


def auto_now_columns() -> dict[str, frozenset[str]]:
    """Return the columns that every `save()` sets to the current time, by case-folded table."""
    columns = defaultdict(set)
    for table, field in _columns():
        if getattr(field, "auto_now", False):
            columns[table].add(field.column)
    return {table: frozenset(names) for table, names in columns.items()}


def _columns() -> Iterator[tuple[str, Any]]:
    for model in apps.get_models():
        for field in model._meta.local_fields:
            if field.column:
                yield fold_case(model._meta.db_table), field
