"""Database router for projects that replicate only some of their models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.migrations.loader import MigrationLoader

from raftdjango.conf import model_aliases, replicated_aliases
from raftdjango.models import ChannelMessage, ReplicatedModel, SystemTableModel

if TYPE_CHECKING:
    from django.db.models import Model

__all__ = ["ReplicatedRouter"]


def replicated_alias_of(model: type[Model]) -> str | None:
    """Return the database alias for a `ReplicatedModel` or system table, or None for other models.

    An auto-created many-to-many table uses the same database as the model that declares the field.
    """
    owner = model._meta.auto_created or model
    if not isinstance(owner, type) or not issubclass(owner, ReplicatedModel | SystemTableModel):
        return None
    aliases = model_aliases()
    alias = str(getattr(owner, "replicated_alias", ""))
    if not alias and aliases:
        alias = aliases[0]
    return alias or None


def _was_kept_out_of(db: str, model: type[Model] | None) -> bool:
    """Return whether a database has applied a historical model's creation without its table.

    Once a model has been deleted from the code, this is the only record of where it was routed.
    """
    if model is None:
        return False
    connection = connections[db]
    if model._meta.db_table in connection.introspection.table_names():
        return False
    loader = MigrationLoader(connection)
    applied = [key for key in loader.applied_migrations if key in loader.graph.nodes]
    return (model._meta.app_label, model._meta.model_name) in loader.project_state(applied).models


class ReplicatedRouter:
    """Database router that sends each `ReplicatedModel` to its replicated database.

    Other models are kept out of all replicated databases except `default`.
    """

    dumped_alias = ""
    """Alias of the backup file that `dumpdata` is currently reading, or an empty string."""

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        # When dumping a backup, related objects must also be read from the backup.
        return None if self.dumped_alias else replicated_alias_of(model)

    def db_for_write(self, model: type[Model], **hints: Any) -> str | None:
        return replicated_alias_of(model)

    def allow_relation(self, obj1: Model, obj2: Model, **hints: Any) -> bool | None:
        """Forbid relations between a replicated model and a model in another database."""
        # `type()` would not see through a lazy object such as `request.user`.
        alias1 = replicated_alias_of(obj1._meta.model)
        alias2 = replicated_alias_of(obj2._meta.model)
        if alias1 is None and alias2 is None:
            return None
        return (alias1 or DEFAULT_DB_ALIAS) == (alias2 or DEFAULT_DB_ALIAS)

    def allow_migrate(
        self, db: str, app_label: str, model_name: str | None = None, **hints: Any
    ) -> bool | None:
        """Allow a model to be migrated only in the database that it is routed to."""
        if model_name is None:
            return None
        try:
            # Look up the current model because the historical model in `hints` does not inherit
            # from abstract base classes such as `ReplicatedModel`.
            model = apps.get_model(app_label, model_name)
        except LookupError:
            return False if _was_kept_out_of(db, hints.get("model")) else None
        # A channel layer may use any replicated database, so its table is created in all of them.
        if db == self.dumped_alias or model is ChannelMessage:
            return None
        alias = replicated_alias_of(model)
        if alias is not None:
            return db == alias
        if db != DEFAULT_DB_ALIAS and db in replicated_aliases():
            return False
        return None
