"""Manages subscriptions to a model's table, and reads its changes from the local database."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, cast

from django.core.exceptions import ImproperlyConfigured, ValidationError
from django.db import OperationalError, connections, router
from django.db.models import Model
from django.utils.functional import cached_property

from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.entries import EVENTS_FORMAT_VERSION, ApplyResultKind, Subscribe
from raftdjango.formats.sql.schema import describe_table, find_table_or_view, fold_case
from raftdjango.formats.system_tables.events import (
    LEASE_MS,
    Action,
    Position,
    find_subscription,
    read_changes,
)
from raftdjango.formats.system_tables.schema import AppliedState, read_state

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator

    from raftdjango.formats.entries import Row
    from raftdjango.formats.system_tables.events import Subscription

    ActionName = Literal["insert", "update", "delete", "reset"]

RENEWAL_INTERVAL_MS = 3_600_000
"""Interval between renewals of a subscription."""
_ACTION_NAMES = {action: cast("ActionName", action.name.lower()) for action in Action}


@dataclass(frozen=True, slots=True)
class Change:
    """A change that a committed transaction made to a single row."""

    action: ActionName
    pk: Any
    """The row's primary key, converted to the model field's Python type, or None for a reset."""
    index: int
    """The log index of the transaction."""


@contextmanager
def local_database(alias: str) -> Iterator[sqlite3.Connection]:
    """Yield the underlying `sqlite3` connection to a database.

    Reads on this connection don't wait for a consistency level and don't appear in query logs.
    """
    connection = connections[alias]
    connection.close_if_health_check_failed()
    connection.ensure_connection()
    with connection.wrap_database_errors:
        replication_of(connection).consistency.before_reading_changes()
        yield replication_of(connection).capture.connection


@dataclass(frozen=True)
class ChangeSource:
    """A source of changes: a model's table in a particular database."""

    model: type[Model]
    using: str | None = None

    def __post_init__(self) -> None:
        model: object = self.model
        is_model_class = isinstance(model, type) and issubclass(model, Model)
        if not is_model_class or model is Model or self.model._meta.abstract:
            raise TypeError(f"{model!r} has no table. Pass a model class that is not abstract.")

    def __str__(self) -> str:
        return self.model._meta.label

    @property
    def alias(self) -> str:
        """The alias of the database to which the model is written."""
        return self.using or router.db_for_write(self.model)

    @property
    def table(self) -> str:
        """The name of the model's table. A proxy model uses the table of its concrete model."""
        return self.model._meta.db_table

    @cached_property
    def parents(self) -> tuple[tuple[str, str, str], ...]:
        """The model's multi-table inheritance links, in the format of `Subscribe.parents`."""
        concrete = self.model._meta.concrete_model or self.model
        links = {
            (child._meta.db_table, str(link.column), parent._meta.db_table)
            for child in (concrete, *concrete._meta.get_parent_list())
            for parent, link in child._meta.parents.items()
            if link is not None
        }
        return tuple(sorted(links))

    def check(self) -> None:
        """Raise `ImproperlyConfigured` if the changes of this model cannot be recorded."""
        if not hasattr(connections[self.alias], "replication"):
            raise ImproperlyConfigured(
                f"Changes to {self} are not recorded because its database {self.alias!r} is not "
                "replicated. Move the model to a replicated database, or specify one with the "
                "'using' argument."
            )
        with local_database(self.alias) as database:
            table = find_table_or_view(database, self.table)
            if table is None:
                if router.allow_migrate_model(self.alias, self.model):
                    return  # A migration may create the table later.
                raise ImproperlyConfigured(
                    f"Changes to {self} cannot be recorded because DATABASE_ROUTERS excludes the "
                    f"model from the database {self.alias!r}. Omit the 'using' argument, or "
                    "specify a database that contains the model."
                )
            table_key = describe_table(database, table).key_names
        model_key = [str(field.column) for field in self._key_fields]
        keys_match = list(map(fold_case, table_key)) == list(map(fold_case, model_key))
        if table.is_virtual_table or not keys_match:
            raise ImproperlyConfigured(
                f"Changes to {self} cannot be recorded because {self.table!r} is not an ordinary "
                f"table with the primary key {', '.join(model_key)}. Run migrate. If the model is "
                "backed by a view, use the models of the underlying tables instead."
            )

    # -- Subscriptions --------------------------------------------------------------------------

    def state(self) -> AppliedState:
        """Return the replication state of the local database, including its applied index."""
        with local_database(self.alias) as database:
            return read_state(database, any_format_version=True) or AppliedState()

    def log_identity(self) -> object:
        """Return a value that changes whenever previously seen log indexes may have become invalid.

        A recovered cluster has a new cluster ID. On a replica, the database file is also replaced
        if the cluster reverts to an earlier state.
        """
        cluster_id = self.state().cluster_id
        file = cast("Any", connections[self.alias]).database_file
        file_identity = file.identity if is_replica(get_settings().data_dir) else None
        return cluster_id, file_identity

    def subscription(self, reader: str) -> Subscription | None:
        """Return a reader's subscription, whether active or expired, from the local database."""
        with local_database(self.alias) as database:
            return find_subscription(database, self.table, reader)

    def needs_renewal(self, subscription: Subscription, now_ms: int) -> bool:
        """Return whether the last renewal was over `RENEWAL_INTERVAL_MS` before a cluster time."""
        return subscription.until_ms - now_ms < LEASE_MS - RENEWAL_INTERVAL_MS

    def subscribe(
        self, reader: str, sent: tuple[int, int] = (0, 0), timeout_s: float | None = None
    ) -> None:
        """Create or renew a subscription, and wait until this machine has applied the change.

        If given, `sent` is the position of the first change that has not been sent to the reader.
        """
        replication = replication_of(connections[self.alias])
        proposer = replication.proposer
        if replication.has_write_lock:
            # Yield the lock, or this connection's open transaction would block the applier.
            replication.transaction.yield_lock()
        proposer.wait_for_format_version(EVENTS_FORMAT_VERSION)
        if proposer.client.format_version() < EVENTS_FORMAT_VERSION:
            raise ClusterUnavailable(
                f"Changes to {self} cannot be recorded yet because some nodes run an earlier "
                "release of raftdjango. Upgrade all nodes, then allow up to five minutes for the "
                "upgrade to take effect."
            )
        # Bypass `Proposer.propose()`, which would count the subscription as a write by the caller.
        proposal_id = proposal_ids.next()
        command = proposer.encode(Subscribe(self.table, reader, self.parents, sent), proposal_id)
        outcome = proposer.client.propose(
            proposal_id, command, timeout_s=timeout_s or get_settings().commit_timeout_s
        )
        if outcome.apply_result.kind is not ApplyResultKind.APPLIED:
            raise OperationalError(
                f"The request to subscribe to {self} expired before it was applied. Try again."
            )

    # -- Changes --------------------------------------------------------------------------------

    def read(self, start: Position, count: int) -> list[tuple[Change, Position]]:
        """Return up to `count` (change, next position) pairs, beginning at `start`."""
        with local_database(self.alias) as database:
            rows, end = read_changes(database, self.table, start, count)
        if not rows:
            return []
        connection = connections[self.alias]
        converters = self._converters(connection)
        changes = [
            Change(
                _ACTION_NAMES[action],
                None if action is Action.RESET else self._convert_pk(key, converters, connection),
                position.log_index,
            )
            for position, action, key in rows
        ]
        next_positions = [row.position for row in rows[1:]]
        next_positions.append(end)
        return list(zip(changes, next_positions, strict=True))

    @property
    def _key_fields(self) -> Any:
        return self.model._meta.pk_fields

    def _converters(self, connection: Any) -> list[tuple[Any, list[Any]]]:
        """Return each primary key column with the converters that the ORM applies to its values."""
        columns = [field.get_col(self.table) for field in self._key_fields]
        operations = connection.ops
        return [
            (column, operations.get_db_converters(column) + column.get_db_converters(connection))
            for column in columns
        ]

    def _convert_pk(
        self, key: Row, converters: list[tuple[Any, list[Any]]], connection: Any
    ) -> Any:
        """Convert a stored primary key to its Python value.

        A value that can't be converted is returned as stored. Such a value may have been written
        by raw SQL or by an earlier version of the model.
        """
        values = list(key)
        for position, (column, functions) in enumerate(converters[: len(key)]):
            with suppress(ValueError, TypeError, AttributeError, ArithmeticError, ValidationError):
                value = values[position]
                for function in functions:
                    value = function(value, column, connection)
                if value is not None:
                    values[position] = value
        return values[0] if len(values) == 1 else tuple(values)
