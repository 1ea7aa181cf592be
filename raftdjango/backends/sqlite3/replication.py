"""Builds and connects the parts of one replicated connection: `connection.replication`."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from raftdjango.backends.sqlite3.capture.triggers import Capture
from raftdjango.backends.sqlite3.committer import Committer
from raftdjango.backends.sqlite3.consistent_reads import Freshness
from raftdjango.backends.sqlite3.django_state import DjangoState
from raftdjango.backends.sqlite3.executor import Executor
from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
from raftdjango.backends.sqlite3.proposer import Proposer
from raftdjango.backends.sqlite3.transaction import Transaction
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.client.local_database import adoption_instructions
from raftdjango.client.socket import SocketClient
from raftdjango.client.starter import starter_for
from raftdjango.conf import ENGINE, database_path, get_settings, raw_settings
from raftdjango.exceptions import ClusterUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.client import NodeClient


class Parts(NamedTuple):
    """The replaceable parts of a connection. The defaults work with this machine's raftnode."""

    client: Callable[[DjangoState], NodeClient] = lambda django: SocketClient(
        django.alias, pooled=True, starter=starter_for(django.alias)
    )
    committer: type[Committer] = Committer
    freshness: type[Freshness] = Freshness


_USUAL_PARTS = Parts()
substitutes: dict[str, Parts] = {}
"""The parts that new connections get in place of the usual ones, by alias."""


class Replication:
    """Owns the parts of one connection. `attach` builds those that need SQLite's connection."""

    capture: Capture
    freshness: Freshness
    transaction: Transaction

    def __init__(self, wrapper: BaseDatabaseWrapper) -> None:
        self.django = DjangoState(wrapper)
        self.proposer = Proposer(self.django, partial(_new_client, self.django))
        self._is_attached = False

    def attach(self, local: LocalTransaction) -> None:
        """Build the parts around a connection to SQLite that `replicate` has prepared."""
        django, proposer = self.django, self.proposer
        self.capture, parts = local.capture, substitutes.get(django.alias, _USUAL_PARTS)
        lock = WriteLock(
            django.alias,
            local.timeout_s,
            client=lambda: proposer.client,
            new_client=partial(_new_client, django),
        )
        self.freshness = parts.freshness(django, local, proposer.refresh)
        executor = Executor(local, lock, proposer)
        self.transaction = Transaction(parts.committer(django, executor, self.freshness))
        self._is_attached = True

    def detach(self, *, in_child: bool = False) -> None:
        """Let go of a connection that is being closed, or that a forked child has inherited."""
        if self._is_attached:
            self._is_attached = False
            self.transaction.forget(in_child=in_child)
        if in_child:
            self.proposer.forget_client()
        else:
            self.proposer.disconnect()  # This ends the locks of the open transaction.

    @property
    def client(self) -> NodeClient:
        """The client through which this connection talks to its raftnode."""
        return self.proposer.client

    @property
    def last_index(self) -> int:
        """The log index of the last write of this connection."""
        return self.proposer.last_index

    @property
    def is_aborted(self) -> bool:
        """Whether the open transaction can only be rolled back."""
        return self._is_attached and self.transaction.executor.aborted is not None

    @property
    def has_write_lock(self) -> bool:
        """Whether the open transaction has the cluster's write lock."""
        return self._is_attached and self.transaction.lock.hold is not None

    def refresh(self) -> int:
        """Wait until this machine has applied all that is committed now, and return that index."""
        self.django.wrapper.close_if_health_check_failed()
        self.django.wrapper.ensure_connection()
        return self.freshness.refresh(get_settings().commit_timeout_s)

    @contextmanager
    def as_statements(self) -> Iterator[None]:
        """Replicate the writes inside as their SQL, and not as the rows that they change."""
        before, self.django.writes_as_statements = self.django.writes_as_statements, True
        try:
            yield
        finally:
            self.django.writes_as_statements = before


def replicate(connection: LockedConnection, alias: str) -> LocalTransaction:
    """Set up capture and guard on a new connection to SQLite."""
    # Without this, INSERT OR REPLACE would delete rows that no trigger sees.
    connection.execute("PRAGMA recursive_triggers = ON")
    connection.execute("PRAGMA temp_store = MEMORY")
    # Uncommitted pages in SQLite's log would look as if another program had written to the
    # file, and a forked child could not close the connection safely.
    connection.execute("PRAGMA cache_spill = OFF")
    capture = Capture(connection)
    capture.forbid_changes()
    connection.guard_by(capture.guard)
    return LocalTransaction(capture, partial(_set_up, alias))


def may_keep_file_open(alias: str) -> bool:
    """Return whether the file may stay open after Django has closed its connection.

    It may where a raftnode has it open all the time. Developers and tests delete or replace theirs.
    """
    return alias not in substitutes and bool(raw_settings().get("NODES"))


def replication_of(connection: Any) -> Replication:
    """Return the `Replication` of one of Django's connections, which must be a replicated one."""
    replication: Replication = connection.replication
    return replication


def catch_up(alias: str) -> None:
    """Before a connection reads, have a node that starts on demand bring the file up to date."""
    if alias not in substitutes and (starter := starter_for(alias)):
        starter.catch_up(database_path(alias))


def check_installed(alias: str) -> None:
    """Refuse a database whose commands, checks and admin page would be missing.

    A system check cannot find this, since Django runs only the checks of installed applications.
    """
    if not substitutes and apps.apps_ready and not apps.is_installed("raftdjango"):
        raise ImproperlyConfigured(
            f"DATABASES[{alias!r}] has the engine {ENGINE!r}, but 'raftdjango' is not in "
            'INSTALLED_APPS. Add it: INSTALLED_APPS += ["rest_framework", "raftdjango"]'
        )


def _set_up(alias: str) -> None:
    """Start a raftnode for a new database if one may start, or say that the file needs adopting."""
    if alias in substitutes:
        return
    if problem := adoption_instructions(database_path(alias)):
        raise ClusterUnavailable(problem)
    if starter := starter_for(alias):
        starter.start()


def _new_client(django: DjangoState) -> NodeClient:
    return substitutes.get(django.alias, _USUAL_PARTS).client(django)
