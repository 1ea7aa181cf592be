"""Finds the rows of a plan that belong to the models that the operator has selected."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.utils.translation import gettext

from raftdjango.ops.errors import UsageError
from raftdjango.ops.history.naming import TableNames
from raftdjango.sql.schema import fold_case

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from raftdjango.ops.undo.journal import Journal
    from raftdjango.ops.undo.store import Store


class Selection:
    """Some models, or tables without a model."""

    def __init__(self, labels: Iterable[str], other_tables: Collection[str]) -> None:
        """Raise `UsageError` if a label is neither a model, nor a model's table or another one."""
        self._tables: set[str] = set()
        self._subclasses_by_parent: dict[str, set[str]] = {}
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
        for parent in model._meta.get_parent_list():
            self._subclasses_by_parent.setdefault(_table(parent), set()).add(_table(model))
        for subclass in apps.get_models():
            if issubclass(subclass, model):
                self._tables.add(_table(subclass))
                throughs: list[Any] = [f.remote_field.through for f in subclass._meta.many_to_many]
                self._tables.update(
                    _table(through)
                    for through in throughs
                    if through and through._meta.auto_created
                )

    def numbers(self, store: Store, journals: Mapping[str, Journal]) -> Iterator[int]:
        """Yield the selected rows, without those that they select in turn."""
        for alias, table in store.tables():
            journal = journals[alias]
            names = self._subclasses_by_parent.get(table, set()) & journal.tables.keys()
            subclasses = [journal.tables[name] for name in names]
            if table in self._tables or subclasses:
                for item in store.items(alias, table):
                    key = item.row.id.key
                    if table in self._tables or any(journal.row(sub, key) for sub in subclasses):
                        yield item.number


def _find_model(label: str) -> Any:
    try:
        return apps.get_model(label)
    except (LookupError, ValueError):
        return None


def _table(model: Any) -> str:
    return fold_case(model._meta.db_table)
