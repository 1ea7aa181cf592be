"""Finds the rows of a plan that belong to the models that the operator has selected."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.utils.translation import gettext

from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.errors import UsageError
from raftdjango.ops.history.naming import TableNames
from raftdjango.ops.undo.rows import Action

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from raftdjango.ops.undo.journal import Journal
    from raftdjango.ops.undo.rows import Row
    from raftdjango.ops.undo.store import Store


class Selection:
    """Some models, or tables without a model."""

    def __init__(self, labels: Iterable[str], other_tables: Collection[str]) -> None:
        """Raise `UsageError` if a label is neither a model, nor a model's table or another one."""
        self._tables: set[str] = set()
        self._shared_tables: dict[str, list[tuple[str, str]]] = defaultdict(list)
        """The inherited tables, with the column that has an object's key and the model's table."""
        names = TableNames()
        for label in labels:
            if model := _find_model(label) or names.model(label):
                self._add_model(model._meta.concrete_model)
            elif fold_case(label) in other_tables:
                self._tables.add(fold_case(label))
            else:
                raise UsageError(
                    gettext(
                        "There is no model or table %(label)r. Use a model's label, such as "
                        "shop.Order."
                    )
                    % {"label": label}
                )

    def _add_model(self, model: Any) -> None:
        for subclass in apps.get_models():
            if issubclass(subclass, model):
                self._tables.add(_table(subclass))
                self._tables.update(table for table, _ in _link_tables(subclass))
        for parent in model._meta.get_parent_list():
            for table, column in [(_table(parent), parent._meta.pk.column), *_link_tables(parent)]:
                self._shared_tables[table].append((column, _table(model)))

    def numbers(self, store: Store, journals: Mapping[str, Journal]) -> Iterator[int]:
        """Yield the selected rows, without those that they select in turn."""
        for alias, table in store.tables():
            if table in self._tables or table in self._shared_tables:
                for item in store.items(alias, table):
                    if table in self._tables or self._is_of_subclass(item.row, journals[alias]):
                        yield item.number

    def _is_of_subclass(self, row: Row, journal: Journal) -> bool:
        values = (row.before if row.action is Action.RESTORE else row.now) or {}
        return any(
            journal.row(journal.tables[subclass], (values.get(column),))
            for column, subclass in self._shared_tables[row.id.table]
            if subclass in journal.tables
        )


def _link_tables(model: Any) -> Iterator[tuple[str, str]]:
    """Yield the tables of a model's own many-to-many fields, each with its column for the model."""
    for field in model._meta.local_many_to_many:
        through = field.remote_field.through
        if through and through._meta.auto_created:
            yield _table(through), field.m2m_column_name()


def _find_model(label: str) -> Any:
    try:
        return apps.get_model(label)
    except (LookupError, ValueError):
        return None


def _table(model: Any) -> str:
    return fold_case(model._meta.db_table)
