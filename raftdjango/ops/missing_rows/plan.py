"""Chooses the rows that come back, and tries them out on a copy of the cluster's database.

A row that is gone from a named table comes back. So do the children that depend on a row that comes
back, and the parents that it needs. SQLite itself then says which of them no longer fit.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.utils.translation import gettext

from raftdjango.applier.key_leases import highest_key, next_key
from raftdjango.applier.schema_cache import SchemaCache
from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.deleted_rows import (
    CHOSEN,
    COMING,
    LEFT_OUT,
    NUMBER,
    GoneRows,
    Step,
    column_list,
)
from raftdjango.ops.missing_rows.links import Kind, Link, find_links
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fold_case, objects
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

EXAMPLES_MAX = 5
"""How many rows of one table are named for one kind of conflict."""


class TablePlan(NamedTuple):
    """What happens to one table. The fields are keys of `raftctl restore --json`."""

    name: str
    restored: int
    relinked: int
    """The rows that stayed, lost their link by `SET_NULL`, and get it back."""
    conflicts: int
    """The rows that cannot come back."""


def table_name(name: str) -> str:
    """Return the table of a model's label, such as "shop.Order", or else the name itself."""
    try:
        return str(apps.get_model(name)._meta.db_table)
    except (LookupError, ValueError):
        return name


class Plan:
    """The rows that come back. Afterwards `main` of the connection has them as they will be."""

    def __init__(self, connection: sqlite3.Connection, names: Sequence[str]) -> None:
        self.gone = gone = GoneRows(connection)
        self._execute = connection.execute
        self._named = list(dict.fromkeys(map(self._find_table, names)))
        if (
            FILE_TABLE in self._named
        ):  # Pieces follow their file. Without one, nothing would clear them.
            self._named = [name for name in self._named if name not in {CHUNK_TABLE, UNUSED_TABLE}]
        both = {
            name: gone.old[name] for name in gone.now if name in gone.old and gone.old[name].key
        }
        self._is_renumbered = any(map(self._has_begun_anew, both))
        """Whether automatic keys may mean other rows now. Small tables soon hide a `flush`."""
        self.links = find_links(connection, both)
        self.conflicts: list[str] = []
        """Sentences about the rows that cannot come back."""
        self._unlinked: dict[Link, int] = {}
        self._relinked: dict[Link, str] = {}
        """For each link, the scratch table with the keys of the children that get it back."""
        self._links_refused: dict[Link, int] = {}
        self._pairs_left: Counter[str] = Counter()
        triggers = objects(connection, "trigger")
        for trigger in triggers:
            self._execute(f"DROP TRIGGER main.{quote(trigger.name)}")
        self._choose()
        while not self._try_out():
            pass
        for link in self.relinking():
            self._relink(link)
        self.tables = list(self._table_plans())
        written = {fold_case(each.name) for each in self.tables if each.restored or each.relinked}
        self.triggers = [
            each.name
            for each in triggers
            if CONDITION in each.sql and fold_case(each.table) in written
        ]
        """The triggers that write rows, and that the rows which come back may fire."""
        self.notes = list(self._notes())
        """Sentences about all else that the operator might expect to be different."""

    def relinks_sql(self, link: Link, where: str = "1") -> str:
        """Return the FROM clause for children `n` (`o` then) that get back their parent `g`."""
        same = self.gone.same_key(link.child, "r", "n")
        return (
            f"{self._children_sql(link)} AND {where}"
            f" AND EXISTS (SELECT 1 FROM {self._relinked[link]} AS r WHERE {same})"
        )

    def relinking(self) -> list[Link]:
        """Return the links that `SET_NULL` may have cut."""
        reached = self.gone.compared
        return [
            each for each in self.links if each.kind is Kind.SET_NULL and each.parent in reached
        ]

    def sources(self) -> set[str]:
        """Return the tables whose earlier rows decide what comes back, and what is linked again."""
        chosen = self._chosen_tables()
        return chosen | {link.child for link in self.links if link.parent in chosen}

    def parents(self) -> set[str]:
        """Return the tables to which the rows that come back may refer."""
        chosen = self._chosen_tables()
        return {link.parent for link in self.links if link.child in chosen}

    def _chosen_tables(self) -> set[str]:
        gone = self.gone
        chosen = {table for table in gone.compared if gone.count(table, f"{CHOSEN} IS NOT NULL")}
        return chosen.union(self._named)

    def _find_table(self, name: str) -> str:
        table = fold_case(table_name(name))
        if table not in self.gone.now:
            raise OperationAborted(
                gettext(
                    "%(name)s is neither a model nor an ordinary table of the cluster's database. "
                    "Write it like auth.User or auth_user, and add --database if it is in another "
                    "one. A table that was dropped comes back only by a migration, or by a restore "
                    "without --missing-rows."
                )
                % {"name": name}
            )
        if table not in self.gone.old:
            raise OperationAborted(
                gettext("The table %(name)s did not exist then. Choose a later moment.")
                % {"name": self.gone.now[table].name}
            )
        if not self.gone.now[table].key:
            raise OperationAborted(
                gettext("The table %(name)s has no primary key, so its rows cannot be matched.")
                % {"name": self.gone.now[table].name}
            )
        return table

    def _has_begun_anew(self, table: str) -> bool:
        """Return whether the table's automatic keys are lower than then, as after `flush`."""
        now, old = self.gone.now[table], self.gone.old[table]
        if not (now.has_rowid_key and old.integer_key):
            return False
        connection = self.gone.connection
        highest = max(
            highest_key(SchemaCache(connection), now), next_key(connection.cursor(), now.name) - 1
        )
        above = f"SELECT 1 FROM old.{quote(table)} WHERE {quote(old.integer_key)} > ? LIMIT 1"
        return bool(self._execute(above, (highest,)).fetchall())

    def _steps(self, down: Collection[Kind], up: Collection[Kind]) -> list[Step]:
        return [
            Step(link, to_children)
            for link in self.links
            for to_children, kinds in ((True, down), (False, up))
            if link.kind in kinds
        ]

    def _choose(self) -> None:
        # A tag or a coupon that was deleted since does not return because an order once had it.
        steps = self._steps(
            down={Kind.DEPENDENT, Kind.SUBCLASS, Kind.PAIR},
            up={Kind.DEPENDENT, Kind.SUBCLASS, Kind.SET_OTHER},
        )
        for table in self._named:
            self.gone.mark(table, CHOSEN, "1")
        self.gone.spread(CHOSEN, self._named, steps, among="1")
        for table in self.gone.coming_tables():
            self._refuse_renamed_columns(table)

    def _changed_columns(self, table: str) -> tuple[list[str], list[str]]:
        """Return the columns that the table has gained, and those that it has lost."""
        now, old = self.gone.now[table], self.gone.old[table]
        common = self.gone.common_columns(table)
        known = {fold_case(column.name) for column in now.all_columns}
        return (
            [name for name in now.column_names if name not in common],
            [name for name in old.column_names if fold_case(name) not in known],
        )

    def _refuse_renamed_columns(self, table: str) -> None:
        added, removed = self._changed_columns(table)
        if added and removed:
            raise OperationAborted(
                gettext(
                    "The table %(table)s has lost the columns %(removed)s and gained %(added)s, "
                    "and no migration says how. Nothing was changed. Write the earlier database to "
                    "a file (manage.py raftctl backup FILE --as-of TIME), give the table today's "
                    "columns there, and name that file in place of --as-of."
                )
                % {
                    "table": self.gone.now[table].name,
                    "removed": ", ".join(removed),
                    "added": ", ".join(added),
                }
            )

    # Trying the rows out --------------------------------------------------------------------------

    def _try_out(self) -> bool:
        """Insert the rows into the copy. If some do not fit, leave them out and return False."""
        tables = self.gone.coming_tables()
        self._unlinked.clear()
        for table in tables:
            self._execute(self._insert_sql(table, "IGNORE", COMING))
        links = [link for link in self.links if link.child in tables]
        for link in links:
            if link.kind is Kind.SET_NULL:
                self._unlink(link)
        failed = {table for table in tables if self._leave_out_refused(table)}
        if not failed:
            failed = {link.child for link in links if self._leave_out_orphans(link)}
        if not failed:
            return True
        for table in tables:
            self._execute(
                f"DELETE FROM main.{quote(table)} AS n WHERE {self._is_chosen_sql(table)}"
            )
        steps = self._steps(down=set(Kind) - {Kind.SET_NULL}, up={Kind.SUBCLASS})
        self.gone.spread(LEFT_OUT, failed, steps, among=f"{CHOSEN} IS NOT NULL")
        return False

    def _insert_sql(self, table: str, action: str, where: str) -> str:
        columns = ", ".join(map(quote, self.gone.common_columns(table)))
        return (
            f"INSERT OR {action} INTO main.{quote(table)} ({columns})"
            f" SELECT {columns} FROM {self.gone.of(table)} WHERE {where} ORDER BY {NUMBER}"
        )

    def _is_chosen_sql(self, table: str) -> str:
        key = self.gone.now[table].key_names
        return (
            f"({column_list('n', key)}) IN (SELECT {column_list('g', key)}"
            f" FROM {self.gone.of(table)} AS g WHERE {CHOSEN} IS NOT NULL)"
        )

    def _lacks_parent_sql(self, link: Link) -> str:
        return (
            f"{link.is_set_sql('n')} AND NOT EXISTS"
            f" (SELECT 1 FROM main.{quote(link.parent)} AS p WHERE {link.join_sql('n', 'p')})"
        )

    def _in_copy_sql(self, table: str, where: str = "1") -> str:
        """Return the condition that the copy has the row `g`, as a row `n` that meets `where`."""
        same = self.gone.same_key(table, "n", "g")
        return f"EXISTS (SELECT 1 FROM main.{quote(table)} AS n WHERE {same} AND {where})"

    def _unlink(self, link: Link) -> None:
        """Do to the rows that come back what deleting their parent would have done to them."""
        nulls = ", ".join(f"{quote(name)} = NULL" for name in link.columns)
        self._unlinked[link] = self._execute(
            f"UPDATE OR IGNORE main.{quote(link.child)} AS n SET {nulls}"
            f" WHERE {self._is_chosen_sql(link.child)} AND {self._lacks_parent_sql(link)}"
        ).rowcount

    def _relink(self, link: Link) -> None:
        """Give the children that `SET_NULL` has cut off their link, unless a constraint refuses."""
        gone, child = self.gone, quote(link.child)
        self._relinked[link] = scratch = f"raftdjango_relinked_{len(self._relinked)}"
        key = gone.now[link.child].key_names
        names = ", ".join(map(quote, key))
        unset = " AND ".join(f"n.{quote(name)} IS NULL" for name in link.columns)
        self._execute(
            f"CREATE TABLE {scratch} AS SELECT {column_list('n', key)}"
            f" {self._children_sql(link)} AND {unset}"
        )
        self._execute(f"CREATE INDEX {scratch}_key ON {scratch} ({names})")
        self._execute(
            f"UPDATE OR IGNORE main.{child} AS n SET ({', '.join(map(quote, link.columns))}) ="
            f" (SELECT {column_list('o', link.columns)} FROM old.{child} AS o"
            f" WHERE {gone.same_key(link.child, 'o', 'n')})"
            f" WHERE ({names}) IN (SELECT * FROM {scratch})"
        )
        self._links_refused[link] = self._execute(
            f"DELETE FROM {scratch} AS g WHERE {self._in_copy_sql(link.child, unset)}"
        ).rowcount

    def _leave_out_refused(self, table: str) -> bool:
        """Leave out the rows that violate a constraint, and return whether there are any."""
        where = f"NOT {self._in_copy_sql(table)}"
        if any(link.child == table and link.kind is Kind.PAIR for link in self.links):
            return self._leave_out_pairs(table, where)
        examples = []
        for number, row in self._examples(table, where):
            try:
                self._execute(self._insert_sql(table, "ABORT", f"{NUMBER} = {number}"))
            except sqlite3.IntegrityError as error:
                examples.append(f"{row}: {error}")
        return self._leave_out(table, where, examples)

    def _leave_out_orphans(self, link: Link) -> bool:
        """Leave out the rows whose parent is not there, and return whether there are any."""
        table, parent = link.child, self.gone.now[link.parent].name
        if link.is_enforced:
            where = self._in_copy_sql(table, self._lacks_parent_sql(link))
            if link.kind is Kind.PAIR:
                return self._leave_out_pairs(table, where)
            reason = gettext("%(row)s: its row in %(parent)s is missing")
            if self._leave_out_because(table, where, reason, parent):
                return True
        if not (self._is_renumbered and self.gone.now[link.parent].has_rowid_key):
            return False
        columns = self.gone.common_columns(link.parent)
        where = (
            f"EXISTS (SELECT 1 FROM old.{quote(link.parent)} AS o"
            f" JOIN main.{quote(link.parent)} AS n ON {self.gone.same_key(link.parent, 'n', 'o')}"
            f" WHERE {link.join_sql('g', 'o')} AND {_differ_sql(columns)})"
        )
        reason = gettext(
            "%(row)s: its key in %(parent)s may belong to another row now, since the database's "
            "keys have begun anew"
        )
        return self._leave_out_because(table, where, reason, parent)

    def _examples(self, table: str, where: str) -> list[tuple[int, str]]:
        """Return the number and the name of the first rows that meet a condition."""
        definition, key = self.gone.now[table], self.gone.key_text(table, "g")
        rows = self._execute(
            f"SELECT {NUMBER}, {key} FROM {self.gone.of(table)} AS g WHERE {COMING} AND {where}"
            f" ORDER BY {NUMBER} LIMIT {EXAMPLES_MAX}"
        )
        return [(number, f"{definition.name} {key}") for number, key in rows]

    def _leave_out_because(self, table: str, where: str, reason: str, parent: str) -> bool:
        rows = self._examples(table, where)
        return self._leave_out(
            table, where, [reason % {"row": row, "parent": parent} for _, row in rows]
        )

    def _leave_out(self, table: str, where: str, examples: list[str]) -> bool:
        count = self.gone.mark(table, LEFT_OUT, f"{COMING} AND {where}")
        self.conflicts += examples
        if count > len(examples):
            self.conflicts.append(
                gettext("and %(count)s more rows of %(table)s")
                % {"count": f"{count - len(examples):,}", "table": self.gone.now[table].name}
            )
        return count > 0

    def _leave_out_pairs(self, table: str, where: str) -> bool:
        count = self.gone.mark(table, LEFT_OUT, f"{COMING} AND {where}")
        self._pairs_left[table] += count
        return count > 0

    # Saying what will happen ----------------------------------------------------------------------

    def _count(self, clause: str) -> int:
        return int(self._execute(f"SELECT count(*) {clause}").fetchone()[0])

    def _children_sql(self, link: Link) -> str:
        return (
            f"FROM {self.gone.of(link.parent)} AS g"
            f" JOIN old.{quote(link.child)} AS o ON {link.join_sql('o', 'g')}"
            f" JOIN main.{quote(link.child)} AS n ON {self.gone.same_key(link.child, 'n', 'o')}"
            f" WHERE {COMING}"
        )

    def _table_plans(self) -> Iterator[TablePlan]:
        gone = self.gone
        relinked: Counter[str] = Counter()
        for link in self.relinking():
            relinked[link.child] += self._count(self.relinks_sql(link))
        for table in dict.fromkeys([*gone.compared, *relinked]):
            restored = left_out = 0
            if table in gone.compared:
                restored = gone.count(table, COMING)
                left_out = gone.count(table, f"{LEFT_OUT} IS NOT NULL") - self._pairs_left[table]
            if restored or left_out or relinked[table] or table in self._named:
                yield TablePlan(gone.now[table].name, restored, relinked[table], left_out)

    def _notes(self) -> Iterator[str]:
        for count, table, text in self._counted_notes():
            if count:
                yield f"{self.gone.now[table].name}: {text} ({count:,})."
        for table in self.gone.coming_tables():
            added, removed = self._changed_columns(table)
            text = (
                gettext("%(table)s: the new columns %(names)s get their default, or NULL.")
                if added
                else gettext("%(table)s: the columns %(names)s no longer exist.")
            )
            if names := ", ".join(added or removed):
                yield text % {"table": self.gone.now[table].name, "names": names}
        if self.triggers:
            yield gettext("These triggers fire as for any other write: %(names)s.") % {
                "names": ", ".join(self.triggers)
            }

    def _counted_notes(self) -> Iterator[tuple[int, str, str]]:
        gone, coming = self.gone, self.gone.coming_tables()
        # `file_notes()` speaks of files, and not of their rows.
        for table in [each for each in gone.compared if each != CHUNK_TABLE]:
            text = gettext("other rows are gone too, and come back only if you name this table")
            yield gone.count(table, f"{CHOSEN} IS NULL"), table, text
            text = gettext("pairs are left out, since their other side is gone or they exist again")
            yield self._pairs_left[table], table, text
        for table in [each for each in self._named if each != FILE_TABLE]:
            changed = (
                f"FROM old.{quote(table)} AS o JOIN main.{quote(table)} AS n"
                f" ON {gone.same_key(table, 'n', 'o')} WHERE NOT {self._is_chosen_sql(table)}"
                f" AND {_differ_sql(gone.common_columns(table))}"
            )
            text = gettext(
                "rows were changed since, or their keys used again, and stay as they are"
            )
            yield self._count(changed), table, text
        for link in self.links:
            names = {"columns": ", ".join(link.columns), "parent": gone.now[link.parent].name}
            text = gettext("rows get NULL in %(columns)s, since their row in %(parent)s stays gone")
            yield self._unlinked.get(link, 0), link.child, text % names
            text = gettext("rows keep NULL in %(columns)s, since a constraint refuses their link")
            yield self._links_refused.get(link, 0), link.child, text % names
            if link.parent in coming:
                moved = f"{self._children_sql(link)} AND {_differ_sql(link.columns)}"
                if link.kind is Kind.SET_NULL:
                    moved += f" AND {link.is_set_sql('n')}"
                text = gettext(
                    "rows that referred to these rows of %(parent)s keep their present %(columns)s"
                )
                yield self._count(moved), link.child, text % names


def _differ_sql(columns: Sequence[str]) -> str:
    """Return the condition that the rows `n` and `o` differ in these columns."""
    terms = [f"n.{quote(name)} IS NOT o.{quote(name)} COLLATE BINARY" for name in columns]
    return f"({' OR '.join(terms)})"
