"""Selects the rows to restore, and test-inserts them into a copy of the cluster's database.

Every row that is missing from a requested table is selected. The selection then extends along the
links between tables, to the children that depend on a selected row and to the parents that a
selected row requires.

Some selected rows may conflict with data that was written later. To find these conflicts, the plan
inserts the rows into the copy and lets SQLite check the constraints. Conflicting rows and their
dependents are excluded, and the trial is repeated until it succeeds.

See `scratch_tables.py` for the table aliases used in the queries.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.utils.translation import gettext, ngettext

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fold_case, objects
from raftdjango.formats.system_tables.cache import is_cache_table
from raftdjango.formats.system_tables.transient import CHANNEL_TABLE
from raftdjango.node.applier.key_leases import highest_key, next_key
from raftdjango.node.applier.schema_cache import SchemaCache
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.links import CASCADING_KINDS, Link, LinkKind, find_links
from raftdjango.ops.missing_rows.scratch_tables import (
    EXCLUDED,
    ROW_NUMBER,
    SELECTED,
    TO_RESTORE,
    LinkStep,
    MissingRows,
    column_list,
)
from raftdjango.storage.tables import AFTER_SLASH, CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from raftdjango.formats.sql.schema import SchemaObject, TableDefinition

EXAMPLES_MAX = 5
"""Maximum number of rows that are listed individually for each table and type of conflict."""


class TablePlan(NamedTuple):
    """The planned changes to one table. The field names are keys in `raftctl restore --json`."""

    name: str
    restored: int
    relinked: int
    """Number of existing rows that will get back a foreign key value cleared by `SET_NULL`."""
    conflicts: int
    """Number of rows that cannot be restored."""


class ValueConflicts(NamedTuple):
    """The values of a column that must not be restored, although they violate no constraint."""

    table: str
    column: str
    reasons_by_value: dict[str, str]


def table_name(name: str) -> str:
    """Return the table name for a model label such as "shop.Order". Return other names as is."""
    try:
        return str(apps.get_model(name)._meta.db_table)
    except (LookupError, ValueError):
        return name


class RowPlan:
    """The rows to restore, along with any conflicts and warnings.

    Creating a plan modifies the connection's `main` database. Afterwards, that database contains
    the rows exactly as they will be restored.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        names: Sequence[str],
        *,
        find_conflicts: Callable[[MissingRows], Iterable[ValueConflicts]] = lambda _: (),
    ) -> None:
        self._find_conflicts = find_conflicts
        self.missing = MissingRows(connection)
        self._execute = connection.execute
        self._requested_tables = self._resolve_tables(names)
        matchable_tables = self._matchable_tables()
        self._keys_were_reset = any(map(self._has_reset_keys, matchable_tables))
        """Whether auto-increment primary keys may have been reused for different rows.

        If one table's counter was reset, all counters are assumed to have been reset. A reset can
        be undetectable in a small table, which soon reaches its previous highest key again after a
        `flush`.
        """
        self.links = find_links(connection, matchable_tables)
        self.conflicts: list[str] = []
        """Messages about the rows that cannot be restored."""
        self._unlinked_counts_by_link: dict[Link, int] = {}
        self._relink_tables_by_link: dict[Link, str] = {}
        """Maps each link to a scratch table that contains the keys of the children to relink."""
        self._failed_relink_counts_by_link: dict[Link, int] = {}
        self._skipped_link_counts_by_table: Counter[str] = Counter()
        triggers = objects(connection, "trigger")
        for trigger in triggers:
            self._execute(f"DROP TRIGGER main.{quote(trigger.name)}")
        self._select_rows(self._requested_tables)
        while not self._try_insert():
            pass
        for link in self.links_to_relink():
            self._relink(link)
        self.tables = list(self._table_plans())
        self.triggers = self._affected_triggers(triggers)
        """Names of the triggers that write rows and may fire during the restore."""
        self.notes = list(self._notes())
        """Messages about other effects of the restore that the operator might not expect."""

    def relinks_sql(self, link: Link, where: str = "1") -> str:
        """Return FROM and WHERE clauses that select the children whose foreign key is restored.

        In these clauses, `n` is the child, `o` is its earlier version, and `g` is its parent.
        """
        same_key = self.missing.same_key_sql(link.child, "r", "n")
        return (
            f"{self._children_sql(link)} AND {where}"
            f" AND EXISTS (SELECT 1 FROM {self._relink_tables_by_link[link]} AS r WHERE {same_key})"
        )

    def links_to_relink(self) -> list[Link]:
        """Return the `SET_NULL` links whose foreign keys may have been cleared by the deletion."""
        return [
            link
            for link in self.links
            if link.kind is LinkKind.SET_NULL and link.parent in self.missing.scratch_names_by_table
        ]

    def source_tables(self) -> set[str]:
        """Return the tables whose earlier contents determine the rows to restore or relink."""
        selected_tables = self._selected_tables()
        return selected_tables | {
            link.child for link in self.links if link.parent in selected_tables
        }

    def parent_tables(self) -> set[str]:
        """Return the tables that the restored rows may reference."""
        selected_tables = self._selected_tables()
        return {link.parent for link in self.links if link.child in selected_tables}

    def _selected_tables(self) -> set[str]:
        selected_tables = {
            table
            for table in self.missing.scratch_names_by_table
            if self.missing.count(table, f"{SELECTED} IS NOT NULL")
        }
        return selected_tables.union(self._requested_tables)

    def _display_name(self, table: str) -> str:
        """Return a table's name as declared in the schema, given its case-folded name."""
        return self.missing.current_tables[table].name

    # Selecting the rows

    def _resolve_tables(self, names: Sequence[str]) -> list[str]:
        tables = list(dict.fromkeys(map(self._resolve_table, names)))
        if CHANNEL_TABLE in tables:
            raise OperationAborted(
                gettext(
                    "%(name)s belongs to the channel layer, whose messages must not be delivered "
                    "again. Run the command again without this table."
                )
                % {"name": CHANNEL_TABLE}
            )
        if FILE_TABLE in tables:
            # Chunks are restored along with their file. A chunk that was restored without its file
            # would never be purged.
            return [table for table in tables if table not in {CHUNK_TABLE, UNUSED_TABLE}]
        return tables

    def _resolve_table(self, name: str) -> str:
        """Return the case-folded table name, or raise `OperationAborted` for an unusable table."""
        table = fold_case(table_name(name))
        if is_cache_table(self.missing.current_tables.get(table)):
            raise OperationAborted(
                gettext(
                    "%(name)s belongs to the cache, whose entries are never restored. Run the "
                    "command again without this table."
                )
                % {"name": name}
            )
        if table not in self.missing.current_tables:
            raise OperationAborted(
                gettext(
                    "%(name)s is neither a model nor an ordinary table in the cluster's database. "
                    "Use a name such as auth.User or auth_user, and add --database if the table is "
                    "in another database. To recreate a dropped table, either run a migration or "
                    "run the restore without --missing-rows."
                )
                % {"name": name}
            )
        if table not in self.missing.old_tables:
            raise OperationAborted(
                gettext(
                    "The table %(name)s does not exist in the earlier database. Choose a later "
                    "backup or restore point."
                )
                % {"name": self._display_name(table)}
            )
        if not self.missing.current_tables[table].key:
            raise OperationAborted(
                gettext("The table %(name)s has no primary key, so its rows cannot be matched.")
                % {"name": self._display_name(table)}
            )
        return table

    def _matchable_tables(self) -> dict[str, TableDefinition]:
        """Return the earlier definitions of the tables whose rows can be matched.

        Such a table exists in both databases and has a primary key in the earlier database.
        """
        old_tables = self.missing.old_tables
        return {
            name: old_tables[name]
            for name in self.missing.current_tables
            if name in old_tables and old_tables[name].key
        }

    def _has_reset_keys(self, table: str) -> bool:
        """Return whether the table's auto-increment counter has gone backward, as after `flush`."""
        current = self.missing.current_tables[table]
        old = self.missing.old_tables[table]
        if not (current.has_rowid_key and old.integer_key):
            return False
        connection = self.missing.connection
        highest = max(
            highest_key(SchemaCache(connection), current),
            next_key(connection.cursor(), current.name) - 1,
        )
        sql = f"SELECT 1 FROM old.{quote(table)} WHERE {quote(old.integer_key)} > ? LIMIT 1"
        return bool(self._execute(sql, (highest,)).fetchall())

    def _steps(
        self, *, to_children: Collection[LinkKind], to_parents: Collection[LinkKind]
    ) -> list[LinkStep]:
        """Return the steps for propagating a mark along links.

        `to_children` and `to_parents` are the kinds of link to follow in each direction.
        """
        steps = []
        for link in self.links:
            if link.kind in to_children:
                steps.append(LinkStep(link, to_children=True))
            if link.kind in to_parents:
                steps.append(LinkStep(link, to_children=False))
        return steps

    def _select_rows(self, tables: Sequence[str]) -> None:
        # MANY_TO_MANY and SET_NULL links are not followed to the parent. For example, a deleted tag
        # or coupon should not be restored just because a restored order used to reference it.
        steps = self._steps(
            to_children=CASCADING_KINDS,
            to_parents={LinkKind.DEPENDENT, LinkKind.SUBCLASS, LinkKind.SET_OTHER, LinkKind.TREE},
        )
        for table in tables:
            self.missing.mark(table, SELECTED, "1")
        self.missing.propagate(SELECTED, tables, steps, eligible_sql="1")
        for table in self.missing.tables_with_rows_to_restore():
            self._check_no_renamed_columns(table)

    def _changed_columns(self, table: str) -> tuple[list[str], list[str]]:
        """Return the columns added to the table and the columns removed from it."""
        current = self.missing.current_tables[table]
        old = self.missing.old_tables[table]
        common_columns = self.missing.common_columns(table)
        current_columns = {fold_case(column.name) for column in current.all_columns}
        added = [name for name in current.column_names if name not in common_columns]
        removed = [name for name in old.column_names if fold_case(name) not in current_columns]
        return added, removed

    def _check_no_renamed_columns(self, table: str) -> None:
        """Raise `OperationAborted` if a column may have been renamed outside of a migration."""
        added, removed = self._changed_columns(table)
        if added and removed:
            raise OperationAborted(
                gettext(
                    "Nothing was changed, because the columns of the table %(table)s were altered "
                    "without a migration (removed: %(removed)s; added: %(added)s). Write the "
                    "earlier database to a file with '%(export)s', "
                    "update the table in that file to have the current columns, and then "
                    "restore from the file instead of using --as-of."
                )
                % {
                    "table": self._display_name(table),
                    "removed": ", ".join(removed),
                    "added": ", ".join(added),
                    "export": command("backup", "FILE", "--as-of", "TIME", "--database", "ALIAS"),
                }
            )

    # Trial insertion

    def _try_insert(self) -> bool:
        """Insert the selected rows into the copy, and return whether there were no conflicts.

        If there were conflicts, exclude the affected rows and undo the insertion.
        """
        tables = self.missing.tables_with_rows_to_restore()
        self._unlinked_counts_by_link.clear()
        for table in tables:
            self._execute(self._insert_sql(table, "IGNORE", TO_RESTORE))
        links = [link for link in self.links if link.child in tables]
        for link in links:
            if link.kind is LinkKind.SET_NULL:
                self._unlink(link)
        failed_tables = self._exclude_conflicts(tables, links)
        if not failed_tables:
            return True
        for table in tables:
            self._execute(
                f"DELETE FROM main.{quote(table)} AS n WHERE {self._is_selected_sql(table)}"
            )
        steps = self._steps(
            to_children=set(LinkKind) - {LinkKind.SET_NULL}, to_parents={LinkKind.SUBCLASS}
        )
        self.missing.propagate(
            EXCLUDED, failed_tables, steps, eligible_sql=f"{SELECTED} IS NOT NULL"
        )
        return False

    def _insert_sql(self, table: str, on_conflict: str, where: str) -> str:
        columns = ", ".join(map(quote, self.missing.common_columns(table)))
        return (
            f"INSERT OR {on_conflict} INTO main.{quote(table)} ({columns})"
            f" SELECT {columns} FROM {self.missing.scratch_table(table)}"
            f" WHERE {where} ORDER BY {ROW_NUMBER}"
        )

    def _is_selected_sql(self, table: str) -> str:
        key = self.missing.current_tables[table].key_names
        return (
            f"({column_list('n', key)}) IN (SELECT {column_list('g', key)}"
            f" FROM {self.missing.scratch_table(table)} AS g WHERE {SELECTED} IS NOT NULL)"
        )

    def _exists_in_copy_sql(self, table: str, where: str = "1") -> str:
        """Return an SQL condition that is true if the copy has a row with the same key as `g`.

        The row in the copy must also match `where`, which can refer to it as `n`.
        """
        same_key = self.missing.same_key_sql(table, "n", "g")
        return f"EXISTS (SELECT 1 FROM main.{quote(table)} AS n WHERE {same_key} AND {where})"

    def _unlink(self, link: Link) -> None:
        """Apply `SET_NULL` to the restored rows whose parent remains deleted."""
        assignments = ", ".join(f"{quote(name)} = NULL" for name in link.columns)
        where = f"{self._is_selected_sql(link.child)} AND {link.is_orphan_sql()}"
        if not link.is_enforced:
            # A parent that was never in this database may be in another one.
            parent = f"old.{quote(link.parent)} AS o"
            where += f" AND EXISTS (SELECT 1 FROM {parent} WHERE {link.join_sql('n', 'o')})"
        self._unlinked_counts_by_link[link] = self._execute(
            f"UPDATE OR IGNORE main.{quote(link.child)} AS n SET {assignments} WHERE {where}"
        ).rowcount

    def _relink(self, link: Link) -> None:
        """Restore the foreign keys that `SET_NULL` cleared, where the constraints allow it."""
        child = quote(link.child)
        scratch = f"raftdjango_relinked_{len(self._relink_tables_by_link)}"
        self._relink_tables_by_link[link] = scratch
        key = self.missing.current_tables[link.child].key_names
        key_columns = ", ".join(map(quote, key))
        is_null = " AND ".join(f"n.{quote(name)} IS NULL" for name in link.columns)
        self._execute(
            f"CREATE TABLE {scratch} AS SELECT {column_list('n', key)}"
            f" {self._children_sql(link)} AND {is_null}"
        )
        self._execute(f"CREATE INDEX {scratch}_key ON {scratch} ({key_columns})")
        self._execute(
            f"UPDATE OR IGNORE main.{child} AS n SET ({', '.join(map(quote, link.columns))}) ="
            f" (SELECT {column_list('o', link.columns)} FROM old.{child} AS o"
            f" WHERE {self.missing.same_key_sql(link.child, 'o', 'n')})"
            f" WHERE ({key_columns}) IN (SELECT * FROM {scratch})"
        )
        self._failed_relink_counts_by_link[link] = self._execute(
            f"DELETE FROM {scratch} AS g WHERE {self._exists_in_copy_sql(link.child, is_null)}"
        ).rowcount

    def _exclude_conflicts(self, tables: list[str], links: list[Link]) -> set[str]:
        """Exclude the rows that conflict with the copy's data, and return the affected tables."""
        failed_tables = {table for table in tables if self._exclude_violations(table)}
        if failed_tables:
            return failed_tables
        if failed_tables := {link.child for link in links if self._exclude_orphans(link)}:
            return failed_tables
        found = self._find_conflicts(self.missing)
        return {conflicts.table for conflicts in found if self._exclude_values(conflicts)}

    def _exclude_clashing_files(self) -> bool:
        """Exclude the files that would clash with a directory. Return whether there were any."""
        clashes = (
            f"FROM main.{FILE_TABLE} AS a JOIN main.{FILE_TABLE} AS b ON b.bucket = a.bucket"
            f" AND b.name > a.name || '/' AND b.name < a.name || '{AFTER_SLASH}'"
        )
        where = (
            "(g.bucket, g.name) IN"
            f" (SELECT a.bucket, a.name {clashes} UNION ALL SELECT b.bucket, b.name {clashes})"
        )
        message = gettext("%(row)s: A file and a directory would have the same name.")
        messages = [message % {"row": row} for _, row in self._example_rows(FILE_TABLE, where)]
        return self._exclude(FILE_TABLE, where, messages)

    def _exclude_values(self, conflicts: ValueConflicts) -> bool:
        """Exclude the rows that have any of these values, and return whether there were any."""
        table, column, reasons = conflicts
        if not reasons:
            return False
        self.missing.connection.create_function("conflict_reason", 1, reasons.get)
        reason_sql = f"conflict_reason(n.{quote(column)})"
        examples = self._execute(
            f"SELECT {self.missing.key_text_sql(table, 'n')}, {reason_sql}"
            f" FROM {self.missing.scratch_table(table)} AS g JOIN main.{quote(table)} AS n"
            f" ON {self.missing.same_key_sql(table, 'n', 'g')}"
            f" WHERE {TO_RESTORE} AND {reason_sql} IS NOT NULL"
            f" ORDER BY {ROW_NUMBER} LIMIT {EXAMPLES_MAX}"
        )
        messages = [f"{self._display_name(table)} {key}: {reason}" for key, reason in examples]
        where = self._exists_in_copy_sql(table, f"{reason_sql} IS NOT NULL")
        return self._exclude(table, where, messages)

    def _exclude_violations(self, table: str) -> bool:
        """Exclude the rows that violate a constraint, and return whether there were any."""
        where = f"NOT {self._exists_in_copy_sql(table)}"
        if any(link.child == table and link.kind is LinkKind.MANY_TO_MANY for link in self.links):
            return self._exclude_many_to_many(table, where)
        messages = []
        for row_number, row in self._example_rows(table, where):
            # Repeat the insert without IGNORE to find out which constraint failed.
            try:
                self._execute(self._insert_sql(table, "ABORT", f"{ROW_NUMBER} = {row_number}"))
            except sqlite3.IntegrityError as error:
                messages.append(f"{row}: {error}")
        if self._exclude(table, where, messages):
            return True
        return table == FILE_TABLE and self._exclude_clashing_files()

    def _exclude_orphans(self, link: Link) -> bool:
        """Exclude the rows whose parent no longer exists, and return whether there were any."""
        if link.kind is LinkKind.TREE:
            return self._exclude_displaced_nodes(link)
        if link.is_enforced:
            where = self._exists_in_copy_sql(link.child, link.is_orphan_sql())
            if link.kind is LinkKind.MANY_TO_MANY:
                return self._exclude_many_to_many(link.child, where)
            message = gettext("%(row)s: The referenced row in %(parent)s does not exist.")
            if self._exclude_children(link, where, message):
                return True
        if not (self._keys_were_reset and self.missing.current_tables[link.parent].has_rowid_key):
            return False
        # After a key reset, a parent with the same key but different values may be unrelated.
        columns = self.missing.common_columns(link.parent)
        same_key = self.missing.same_key_sql(link.parent, "n", "o")
        where = (
            f"EXISTS (SELECT 1 FROM old.{quote(link.parent)} AS o"
            f" JOIN main.{quote(link.parent)} AS n ON {same_key}"
            f" WHERE {link.join_sql('g', 'o')} AND {_columns_differ_sql(columns)})"
        )
        message = gettext(
            "%(row)s: The referenced key in %(parent)s may now belong to a different row, because "
            "the database's auto-increment counters have been reset."
        )
        return self._exclude_children(link, where, message)

    def _exclude_displaced_nodes(self, link: Link) -> bool:
        """Exclude the nodes whose path no longer leads to the parent that they had."""
        table = quote(link.parent)
        where = (
            f"EXISTS (SELECT 1 FROM old.{table} AS o WHERE {link.join_sql('g', 'o')}"
            f" AND NOT EXISTS (SELECT 1 FROM main.{table} AS n WHERE {link.join_sql('g', 'n')}"
            f" AND {self.missing.same_key_sql(link.parent, 'n', 'o')}))"
        )
        message = gettext("%(row)s: Its parent in the tree has been moved or cannot be restored.")
        return self._exclude_children(link, where, message)

    def _example_rows(self, table: str, where: str) -> list[tuple[int, str]]:
        """Return the row number and a display label for the first few rows that match `where`."""
        name = self._display_name(table)
        rows = self._execute(
            f"SELECT {ROW_NUMBER}, {self.missing.key_text_sql(table, 'g')}"
            f" FROM {self.missing.scratch_table(table)} AS g WHERE {TO_RESTORE} AND {where}"
            f" ORDER BY {ROW_NUMBER} LIMIT {EXAMPLES_MAX}"
        )
        return [(row_number, f"{name} {key}") for row_number, key in rows]

    def _exclude_children(self, link: Link, where: str, message: str) -> bool:
        parent = self._display_name(link.parent)
        messages = [
            message % {"row": row, "parent": parent}
            for _, row in self._example_rows(link.child, where)
        ]
        return self._exclude(link.child, where, messages)

    def _exclude(self, table: str, where: str, messages: list[str]) -> bool:
        """Exclude the matching rows, report them as conflicts, and return whether any matched."""
        count = self.missing.mark(table, EXCLUDED, f"{TO_RESTORE} AND {where}")
        self.conflicts += messages
        unlisted_count = count - len(messages)
        if unlisted_count > 0:
            message = ngettext(
                "%(count)s more row in %(table)s cannot be restored.",
                "%(count)s more rows in %(table)s cannot be restored.",
                unlisted_count,
            )
            self.conflicts.append(self._format_count(message, table, unlisted_count))
        return count > 0

    def _exclude_many_to_many(self, table: str, where: str) -> bool:
        """Exclude rows of a through table. They are reported in a note rather than as conflicts."""
        count = self.missing.mark(table, EXCLUDED, f"{TO_RESTORE} AND {where}")
        self._skipped_link_counts_by_table[table] += count
        return count > 0

    # Reporting

    def _count(self, from_clause: str) -> int:
        return int(self._execute(f"SELECT count(*) {from_clause}").fetchone()[0])

    def _children_sql(self, link: Link) -> str:
        """Return FROM and WHERE clauses for existing rows that used to reference a restored row."""
        same_key = self.missing.same_key_sql(link.child, "n", "o")
        return (
            f"FROM {self.missing.scratch_table(link.parent)} AS g"
            f" JOIN old.{quote(link.child)} AS o ON {link.join_sql('o', 'g')}"
            f" JOIN main.{quote(link.child)} AS n ON {same_key}"
            f" WHERE {TO_RESTORE}"
        )

    def _table_plans(self) -> Iterator[TablePlan]:
        relinked: Counter[str] = Counter()
        for link in self.links_to_relink():
            relinked[link.child] += self._count(self.relinks_sql(link))
        for table in dict.fromkeys([*self.missing.scratch_names_by_table, *relinked]):
            restored = 0
            conflicts = 0
            if table in self.missing.scratch_names_by_table:
                restored = self.missing.count(table, TO_RESTORE)
                excluded = self.missing.count(table, f"{EXCLUDED} IS NOT NULL")
                conflicts = excluded - self._skipped_link_counts_by_table[table]
            if restored or conflicts or relinked[table] or table in self._requested_tables:
                yield TablePlan(self._display_name(table), restored, relinked[table], conflicts)

    def _affected_triggers(self, triggers: Iterable[SchemaObject]) -> list[str]:
        written_tables = {
            fold_case(table.name) for table in self.tables if table.restored or table.relinked
        }
        return [
            trigger.name
            for trigger in triggers
            if CONDITION in trigger.sql and fold_case(trigger.table) in written_tables
        ]

    def _format_count(self, message: str, table: str, count: int, **values: str) -> str:
        return message % {"table": self._display_name(table), "count": f"{count:,}", **values}

    def _notes(self) -> Iterator[str]:
        tables_with_rows_to_restore = self.missing.tables_with_rows_to_restore()
        # `file_notes()` reports on uploaded files by name, so omit the row counts for their tables.
        for table in list(self.missing.scratch_names_by_table):
            if table != CHUNK_TABLE:
                yield from self._unrestored_row_notes(table)
        for table in self._requested_tables:
            if table != FILE_TABLE:
                yield from self._modified_row_notes(table)
        for link in self.links:
            yield from self._null_link_notes(link)
            if link.parent in tables_with_rows_to_restore:
                yield from self._reassigned_child_notes(link)
        for table in tables_with_rows_to_restore:
            yield from self._column_notes(table)
        if self.triggers:
            yield gettext(
                "The following triggers will fire, as they do for any other write: %(names)s."
            ) % {"names": ", ".join(self.triggers)}

    def _unrestored_row_notes(self, table: str) -> Iterator[str]:
        if count := self.missing.count(table, f"{SELECTED} IS NULL"):
            message = ngettext(
                "%(count)s other row is also missing from %(table)s. To restore that row, add this "
                "table to --missing-rows.",
                "%(count)s other rows are also missing from %(table)s. To restore those rows, add "
                "this table to --missing-rows.",
                count,
            )
            yield self._format_count(message, table, count)
        if count := self._skipped_link_counts_by_table[table]:
            message = ngettext(
                "%(count)s many-to-many link in %(table)s will be skipped, because the related "
                "object has been deleted or the link already exists.",
                "%(count)s many-to-many links in %(table)s will be skipped, because the related "
                "objects have been deleted or the links already exist.",
                count,
            )
            yield self._format_count(message, table, count)

    def _modified_row_notes(self, table: str) -> Iterator[str]:
        (count,) = self._execute(
            f"SELECT count(*) FROM old.{quote(table)} AS o JOIN main.{quote(table)} AS n"
            f" ON {self.missing.same_key_sql(table, 'n', 'o')}"
            f" WHERE NOT {self._is_selected_sql(table)}"
            f" AND {_columns_differ_sql(self.missing.common_columns(table))}"
        ).fetchone()
        if count:
            message = ngettext(
                "%(count)s row in %(table)s has been modified, or its primary key has been reused. "
                "It will keep its current values.",
                "%(count)s rows in %(table)s have been modified, or their primary keys have been "
                "reused. They will keep their current values.",
                count,
            )
            yield self._format_count(message, table, count)

    def _null_link_notes(self, link: Link) -> Iterator[str]:
        columns = ", ".join(link.columns)
        if count := self._unlinked_counts_by_link.get(link, 0):
            message = ngettext(
                "%(count)s row in %(table)s will be restored with NULL in %(columns)s, because the "
                "row that it referenced in %(parent)s is not being restored.",
                "%(count)s rows in %(table)s will be restored with NULL in %(columns)s, because "
                "the rows that they referenced in %(parent)s are not being restored.",
                count,
            )
            parent = self._display_name(link.parent)
            yield self._format_count(message, link.child, count, columns=columns, parent=parent)
        if count := self._failed_relink_counts_by_link.get(link, 0):
            message = ngettext(
                "%(count)s row in %(table)s will keep NULL in %(columns)s, because restoring the "
                "reference would violate a constraint.",
                "%(count)s rows in %(table)s will keep NULL in %(columns)s, because restoring the "
                "references would violate a constraint.",
                count,
            )
            yield self._format_count(message, link.child, count, columns=columns)

    def _reassigned_child_notes(self, link: Link) -> Iterator[str]:
        from_clause = f"{self._children_sql(link)} AND {_columns_differ_sql(link.columns)}"
        if link.kind is LinkKind.SET_NULL:
            from_clause += f" AND {link.is_set_sql('n')}"
        if count := self._count(from_clause):
            message = ngettext(
                "%(count)s row in %(table)s used to reference a row that is being restored to "
                "%(parent)s. It will keep its current value for %(columns)s.",
                "%(count)s rows in %(table)s used to reference rows that are being restored to "
                "%(parent)s. They will keep their current values for %(columns)s.",
                count,
            )
            yield self._format_count(
                message,
                link.child,
                count,
                columns=", ".join(link.columns),
                parent=self._display_name(link.parent),
            )

    def _column_notes(self, table: str) -> Iterator[str]:
        added, removed = self._changed_columns(table)
        if added:
            message = gettext(
                "In the rows restored to %(table)s, the following new columns will be set to their "
                "default value or NULL: %(names)s."
            )
        else:
            message = gettext(
                "The following columns no longer exist in %(table)s and will not be restored: "
                "%(names)s."
            )
        if names := ", ".join(added or removed):
            yield message % {"table": self._display_name(table), "names": names}


def _columns_differ_sql(columns: Sequence[str]) -> str:
    """Return an SQL condition that is true if rows `n` and `o` differ in any of these columns."""
    terms = [f"n.{quote(name)} IS NOT o.{quote(name)} COLLATE BINARY" for name in columns]
    return f"({' OR '.join(terms)})"
