"""`ReplicatedRouter`, for projects that replicate only some of their models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import replicated_aliases
from raftdjango.models import ReplicatedModel, SystemTableModel

if TYPE_CHECKING:
    from django.db.models import Model

__all__ = ["ReplicatedRouter"]


def replicated_alias_of(model: type[Model]) -> str | None:
    """Return the alias that stores a `ReplicatedModel` or a system table, or None for other models.

    The automatic table of a many-to-many field is stored with the model that declares the field.
    """
    owner = model._meta.auto_created or model
    if not isinstance(owner, type) or not issubclass(owner, ReplicatedModel | SystemTableModel):
        return None
    aliases = replicated_aliases()
    chosen = str(getattr(owner, "replicated_alias", "")) or (aliases[0] if aliases else "")
    return chosen or None


class ReplicatedRouter:
    """Routes each `ReplicatedModel` to its replicated alias, and keeps other models out of it.

    If `default` itself is replicated, the router has no opinion about other models.
    """

    dumped_alias = ""
    """The alias of a backup file while `dumpdata` reads replicated models from it."""

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        # While a backup is dumped, related rows have to come from the backup as well.
        return None if self.dumped_alias else replicated_alias_of(model)

    def db_for_write(self, model: type[Model], **hints: Any) -> str | None:
        return replicated_alias_of(model)

    def allow_relation(self, obj1: Model, obj2: Model, **hints: Any) -> bool | None:
        """Forbid relations between a replicated model and a model of another database."""
        first, second = replicated_alias_of(type(obj1)), replicated_alias_of(type(obj2))
        if first is None and second is None:
            return None
        return (first or DEFAULT_DB_ALIAS) == (second or DEFAULT_DB_ALIAS)

    def allow_migrate(
        self, db: str, app_label: str, model_name: str | None = None, **hints: Any
    ) -> bool | None:
        """Allow a model's table only in the database that stores its rows."""
        if model_name is None:
            return None
        try:
            # The model in `hints` is a historical one, which has lost its abstract base classes.
            alias = replicated_alias_of(apps.get_model(app_label, model_name))
        except LookupError:
            return None
        if db == self.dumped_alias:
            return None
        if alias is not None:
            return db == alias
        if db != DEFAULT_DB_ALIAS and db in replicated_aliases():
            return False
        return None
