"""Subscribes to the table of a model, and reads its changes from this machine's database."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, cast

from django.core.exceptions import ImproperlyConfigured, ValidationError
from django.db import OperationalError, connections, router
from django.db.models import Model

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.client import proposal_ids
from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.entries import EVENTS_FORMAT_VERSION, ApplyResultKind, Subscribe
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.sql.schema import describe, find_table_or_view, fold_case
from raftdjango.system_tables.events import (
    LEASE_MS,
    Action,
    Position,
    find_subscription,
    read_changes,
)
from raftdjango.system_tables.schema import AppliedState, read_state

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator

    from raftdjango.entries import Row
    from raftdjango.system_tables.events import Subscription

    ActionName = Literal["insert", "update", "delete", "reset"]

RENEW_MS = 3_600_000
"""A subscription is renewed when it is this old."""


@dataclass(frozen=True, slots=True)
class Change:
    """What one committed transaction has done to one row."""

    action: ActionName
    pk: Any
    """The row's primary key as the model has it, or None for a reset."""
    index: int
    """The log index of the transaction."""


@contextmanager
def local_database(alias: str) -> Iterator[sqlite3.Connection]:
    """Yield the driver's connection, which reads without waiting and stays out of query logs."""
    connection = connections[alias]
    connection.close_if_health_check_failed()
    connection.ensure_connection()
    with connection.wrap_database_errors:
        replication_of(connection).freshness.before_reading_changes()
        yield replication_of(connection).capture.connection


@dataclass(frozen=True)
class Source:
    """The rows of a model in one database."""

    model: type[Model]
    using: str | None = None

    def __post_init__(self) -> None:
        model: object = self.model
        if not (isinstance(model, type) and issubclass(model, Model)) or (
            model is Model or model._meta.abstract
        ):
            raise TypeError(f"{model!r} has no table. Give the class of a model that has one.")

    def __str__(self) -> str:
        return self.model._meta.label

    @property
    def alias(self) -> str:
        """The database to which the model is written."""
        return self.using or router.db_for_write(self.model)

    @property
    def table(self) -> str:
        """The table that has one row for each object. A proxy has that of its concrete model."""
        return self.model._meta.db_table

    @cached_property
    def parents(self) -> tuple[tuple[str, str, str], ...]:
        """The tables with the inherited fields, as `Subscribe` names them."""
        concrete = self.model._meta.concrete_model or self.model
        found = {
            (child._meta.db_table, str(link.column), parent._meta.db_table)
            for child in (concrete, *concrete._meta.get_parent_list())
            for parent, link in child._meta.parents.items()
            if link is not None
        }
        return tuple(sorted(found))

    def check(self) -> None:
        """Raise `ImproperlyConfigured` if the changes of this model cannot be recorded."""
        if not hasattr(connections[self.alias], "replication"):
            raise ImproperlyConfigured(
                f"{self} is in the database {self.alias!r}, which is not replicated, so its "
                "changes are not recorded. Move it to a replicated one, or name that by `using`."
            )
        with local_database(self.alias) as database:
            if (found := find_table_or_view(database, self.table)) is None:
                if router.allow_migrate_model(self.alias, self.model):
                    return  # A migration may still create it.
                raise ImproperlyConfigured(
                    f"DATABASE_ROUTERS keep {self} out of the database {self.alias!r}, so it has "
                    "no changes there. Leave out `using`, or name a database that has the model."
                )
            key = describe(database, found).key_names
        wanted = [str(field.column) for field in self._key_fields]
        if found.is_virtual_table or list(map(fold_case, key)) != list(map(fold_case, wanted)):
            raise ImproperlyConfigured(
                f"The changes of {self} cannot be told: {self.table!r} is not an ordinary table "
                f"with the primary key {', '.join(wanted)}. Run migrate or, for a view, use the "
                "models of the tables behind it."
            )

    # -- subscriptions --------------------------------------------------------------------------

    def state(self) -> AppliedState:
        """Return how far this machine's database has come."""
        with local_database(self.alias) as database:
            return read_state(database, any_format_version=True) or AppliedState()

    def history(self) -> object:
        """Return a value that changes when the log indexes of this machine may mean other entries.

        A recovered cluster has a new id. A replica also gets a new file if its cluster goes back.
        """
        cluster_id = self.state().cluster_id
        file = cast("Any", connections[self.alias]).database_file
        return cluster_id, file.identity if is_replica(get_settings().data_dir) else None

    def subscription(self, reader: str) -> Subscription | None:
        """Return a reader's subscription as this machine knows it, also if it has ended."""
        with local_database(self.alias) as database:
            return find_subscription(database, self.table, reader)

    def is_due(self, subscription: Subscription) -> bool:
        """Return whether a subscription is to be renewed."""
        return subscription.until_ms - self.state().time_ms < LEASE_MS - RENEW_MS

    def subscribe(
        self, reader: str, sent: tuple[int, int] = (0, 0), timeout_s: float | None = None
    ) -> None:
        """Begin or renew a subscription, and wait until this machine shows that."""
        replication = replication_of(connections[self.alias])
        proposer = replication.proposer
        if replication.has_write_lock:  # Its open transaction would keep the applier waiting.
            replication.transaction.yield_lock()
        proposer.await_level(EVENTS_FORMAT_VERSION)
        if proposer.client.format_version() < EVENTS_FORMAT_VERSION:
            raise ClusterUnavailable(
                f"The changes of {self} cannot be recorded yet, since some nodes run an earlier "
                "release of raftdjango. Upgrade all of them. That takes effect within five minutes."
            )
        # `Proposer.propose` would count this as a write of the request.
        proposal_id = proposal_ids.next()
        command = proposer.encode(Subscribe(self.table, reader, self.parents, sent), proposal_id)
        outcome = proposer.client.propose(
            proposal_id, command, timeout_s=timeout_s or get_settings().commit_timeout_s
        )
        if outcome.apply_result.kind is not ApplyResultKind.APPLIED:
            raise OperationalError(f"The subscription to {self} came too late. Try again.")

    # -- changes --------------------------------------------------------------------------------

    def read(self, start: Position, count: int) -> list[tuple[Change, Position]]:
        """Return at most `count` changes from `start` on, each with the position after it."""
        with local_database(self.alias) as database:
            rows, end = read_changes(database, self.table, start, count)
        if not rows:
            return []
        converters = self._converters()
        changes = [
            Change(
                cast("ActionName", action.name.lower()),
                None if action is Action.RESET else self._pk(key, converters),
                position.log_index,
            )
            for position, action, key in rows
        ]
        return list(zip(changes, [*(row.position for row in rows[1:]), end], strict=True))

    @property
    def _key_fields(self) -> Any:
        return self.model._meta.pk_fields

    def _converters(self) -> list[tuple[Any, list[Any]]]:
        """Return each column of the key with the functions by which a query converts its values."""
        connection = connections[self.alias]
        columns = [field.get_col(self.table) for field in self._key_fields]
        return [
            (each, connection.ops.get_db_converters(each) + each.get_db_converters(connection))
            for each in columns
        ]

    def _pk(self, key: Row, converters: list[tuple[Any, list[Any]]]) -> Any:
        connection, values = connections[self.alias], list(key)
        # Raw SQL, or the model before a migration, may have stored what the field cannot read.
        for at, (column, functions) in enumerate(converters[: len(key)]):
            with suppress(ValueError, TypeError, AttributeError, ArithmeticError, ValidationError):
                value = values[at]
                for function in functions:
                    value = function(value, column, connection)
                values[at] = values[at] if value is None else value
        return values[0] if len(values) == 1 else tuple(values)
