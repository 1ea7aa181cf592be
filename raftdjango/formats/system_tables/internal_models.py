"""The base class for raftdjango's own models, which do not send model signals.

A project may connect a receiver to the signals of all models, for example to write an audit log or
to send a task. Such a receiver must not be called for raftdjango's internal rows. A receiver that
sends a task would be triggered again by the row for that task, and a receiver that raises an
exception would break the broker or a lock.

Django has no option to disable a model's signals, so this module overrides the methods that send
them. Multi-table inheritance is not supported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeVar

from django.db import models, router, transaction
from django.db.models import DEFERRED, base
from django.db.models.deletion import Collector

if TYPE_CHECKING:
    from collections.abc import Iterable

M = TypeVar("M", bound=models.Model)


class _SilentCollector(Collector):
    """A collector that deletes rows in one statement, as if no signal receivers were connected."""

    def _has_signal_listeners(self, model: type[models.Model]) -> bool:
        return False


class InternalQuerySet(models.QuerySet[M]):
    """A queryset whose `delete()` method does not send signals."""

    def delete(self) -> tuple[int, dict[str, int]]:
        """Delete the rows and return the same counts as `QuerySet.delete()`."""
        rows = self.order_by()
        using = self._db or router.db_for_write(self.model)  # type: ignore[attr-defined]
        collector = _SilentCollector(using, origin=self)
        collector.collect(rows.using(using))
        self._result_cache = None
        return collector.delete()

    delete.alters_data = True  # type: ignore[attr-defined]
    delete.queryset_only = True  # type: ignore[attr-defined]


class InternalManager(models.Manager[M]):
    """The equivalent of `InternalQuerySet.as_manager()`, as a class that mypy can look up.

    django-stubs does not cache its registry of generated managers. With `as_manager()`, it reports
    `django-manager-missing` whenever mypy rechecks a model but loads this module from its cache.
    """

    _queryset_class = InternalQuerySet


class InternalModel(models.Model):
    """A model whose instances are created, saved and deleted without sending signals."""

    objects: ClassVar[InternalManager[Self]] = InternalManager()

    class Meta:
        abstract = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Set the fields without sending `pre_init` and `post_init`."""
        self._state = base.ModelState()
        fields = self._meta.concrete_fields
        values = {field.attname: value for field, value in zip(fields, args, strict=False)}
        for field in fields[len(args) :]:
            if field.name not in kwargs and field.attname not in kwargs:
                values[field.attname] = field.get_default()
        for name, value in (values | kwargs).items():
            if not hasattr(type(self), name):
                raise TypeError(f"{type(self).__name__} has no field named {name!r}.")
            if value is not DEFERRED:
                setattr(self, name, value)

    def save_base(
        self,
        raw: bool = False,  # noqa: FBT001, FBT002
        force_insert: Any = False,  # noqa: FBT002
        force_update: bool = False,  # noqa: FBT001, FBT002
        using: str | None = None,
        update_fields: Iterable[str] | None = None,
    ) -> None:
        """Write the row without sending `pre_save` and `post_save`."""
        using = using or router.db_for_write(type(self), instance=self)
        with transaction.mark_for_rollback_on_error(using):
            self._save_table(  # type: ignore[attr-defined]
                raw, self._meta.concrete_model, force_insert, force_update, using, update_fields
            )
        self._state.db = using
        self._state.adding = False

    def delete(
        self,
        using: Any = None,
        keep_parents: bool = False,  # noqa: FBT001, FBT002
    ) -> tuple[int, dict[str, int]]:
        """Delete the row without sending `pre_delete` and `post_delete`."""
        using = using or router.db_for_write(type(self), instance=self)
        deleted = InternalQuerySet(type(self), using=using).filter(pk=self.pk).delete()
        self.pk = None
        return deleted
