"""Assembles the components of a replicated connection, available as `connection.replication`."""

from __future__ import annotations

from collections import Counter
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakMethod

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.node_client.starter import starter_for
from raftdjango.backends.sqlite3.capture.triggers import Capture
from raftdjango.backends.sqlite3.committer import Committer
from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
from raftdjango.backends.sqlite3.django_state import DjangoState
from raftdjango.backends.sqlite3.executor import Executor
from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
from raftdjango.backends.sqlite3.proposer import Proposer
from raftdjango.backends.sqlite3.read_waits import ReadWaiter
from raftdjango.backends.sqlite3.routing import StatementRouter
from raftdjango.backends.sqlite3.transaction import Transaction
from raftdjango.backends.sqlite3.transaction_state import Phase
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.conf import ENGINE, database_path, get_settings, raw_settings
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.system_tables.schema import CHANGES
from raftdjango.utils.files.sqlite_wal import limit_wal_size

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.connection import LockedConnection


def _socket_client(django: DjangoState) -> NodeClient:
    return SocketClient(django.alias, pooled=True, starter=starter_for(django.alias))


class ConnectionComponents(NamedTuple):
    """The replaceable components of a connection. The defaults use the local raftnode."""

    client: Callable[[DjangoState], NodeClient] = _socket_client
    committer: type[Committer] = Committer
    consistency: type[ConsistencyTracker] = ConsistencyTracker
    router: type[StatementRouter] = StatementRouter


_DEFAULT_COMPONENTS = ConnectionComponents()
component_overrides: dict[str, ConnectionComponents] = {}
"""The components that new connections use instead of the defaults, keyed by alias."""
test_runner_connections: dict[str, BaseDatabaseWrapper] = {}
"""The connections on which a `TestCase` opens its transactions, keyed by alias."""
unguarded_aliases: set[str] = set()
"""The aliases that a test may connect to without listing them. See `testing/scratch.py`."""
test_case_write_counts: Counter[str] = Counter()
"""Counts the writes inside a `TestCase`, which other connections cannot see, keyed by alias."""


class Replication:
    """Owns the components of one connection. Most of them are created by `attach()`."""

    state_class = DjangoState
    proposer_class = Proposer
    waiter_class = ReadWaiter
    transaction_class = Transaction

    capture: Capture
    consistency: ConsistencyTracker
    transaction: Transaction

    def __init__(self, wrapper: BaseDatabaseWrapper) -> None:
        self.django = self.state_class(wrapper)
        self.proposer = self.proposer_class(self.django, partial(_new_client, self.django))
        self._is_attached = False

    def attach(self, local: LocalTransaction) -> None:
        """Create the components for a SQLite connection that `replicate()` has prepared."""
        django = self.django
        proposer = self.proposer
        components = component_overrides.get(django.alias, _DEFAULT_COMPONENTS)
        self.capture = local.capture
        lock = WriteLock(
            django.alias,
            local.timeout_s,
            client=lambda: proposer.client,
            new_client=partial(_new_client, django),
        )
        self.consistency = components.consistency(django, local, proposer)
        executor = Executor(local, lock, proposer)
        committer = components.committer(django, executor, self.consistency)
        router = components.router(django, executor, committer)
        has_raftnode = django.alias not in component_overrides
        waiter = self.waiter_class(django, self.consistency, executor, has_raftnode=has_raftnode)
        self.transaction = self.transaction_class(router, self.consistency, waiter)
        local.connection.get_query_hook = WeakMethod(self._before_raw_query)
        self._is_attached = True

    def _before_raw_query(self) -> None:
        """Give a query on `connection.connection` the guarantees of any other query.

        The result of such a query is unknown, so a transaction records the position of the latest
        write in its place. That statement also waits, takes the lock and replays as necessary. A
        later replay then fails if any other transaction has written.
        """
        # A tracing tool that wraps the driver makes the backend's own queries look like raw ones.
        if not self._is_attached or self.transaction.state.is_busy:
            return
        wrapper = self.django.wrapper
        if wrapper.autocommit:
            self.transaction.before_direct_query()
            return
        with closing(wrapper.create_cursor()) as cursor:
            cursor.execute(f"SELECT max(log_index) FROM main.{CHANGES}")

    def detach(self, *, in_child: bool = False) -> None:
        """Detach from a connection that is being closed or was inherited by a forked child."""
        if self._is_attached:
            self._is_attached = False
            self.transaction.forget(in_child=in_child)
        if in_child:
            self.proposer.forget_client()
        else:
            self.proposer.disconnect()  # This releases the locks of any open transaction.

    @property
    def client(self) -> NodeClient:
        """The client that this connection uses to communicate with the raftnode."""
        return self.proposer.client

    @property
    def last_index(self) -> int:
        """The log index of this connection's most recent write."""
        return self.proposer.last_index

    @property
    def is_aborted(self) -> bool:
        """Whether the open transaction has been aborted and can only be rolled back."""
        return self._is_attached and self.transaction.state.phase is Phase.ABORTED

    @property
    def has_write_lock(self) -> bool:
        """Whether the open transaction holds the cluster's write lock."""
        return self._is_attached and self.transaction.lock.hold is not None

    def refresh(self) -> int:
        """Wait until this machine has applied all commits so far, and return the commit index."""
        self.django.wrapper.close_if_health_check_failed()
        self.django.wrapper.ensure_connection()
        return self.consistency.refresh(get_settings().commit_timeout_s)

    @contextmanager
    def as_statements(self) -> Iterator[None]:
        """Replicate the writes in this block as SQL rather than as the rows that they change."""
        previous = self.django.writes_as_statements
        self.django.writes_as_statements = True
        try:
            yield
        finally:
            self.django.writes_as_statements = previous


def replicate(connection: LockedConnection, alias: str) -> LocalTransaction:
    """Set up change capture and the guard on a new SQLite connection."""
    # Without this setting, rows deleted by INSERT OR REPLACE would not fire the capture triggers.
    connection.execute("PRAGMA recursive_triggers = ON")
    connection.execute("PRAGMA temp_store = MEMORY")
    # Uncommitted pages in the write-ahead log would look like a write by another program. They
    # would also make it unsafe for a forked child to close the connection.
    connection.execute("PRAGMA cache_spill = OFF")
    limit_wal_size(connection)
    capture = Capture(connection)
    capture.forbid_changes()
    connection.install_guard(capture.guard)
    return LocalTransaction(capture, partial(_set_up, alias))


def may_keep_file_open(alias: str) -> bool:
    """Return whether the database file may stay open after Django closes the connection.

    This is only allowed if a permanently running raftnode keeps the file open anyway. In
    development and in tests, the file is often deleted or replaced.
    """
    return alias not in component_overrides and bool(raw_settings().get("NODES"))


def replication_of(connection: Any) -> Replication:
    """Return the `Replication` object of a Django connection that uses the replicated backend."""
    replication: Replication = connection.replication
    return replication


def catch_up(alias: str) -> None:
    """If the raftnode is started on demand, bring the database file up to date before reading."""
    if alias not in component_overrides and (starter := starter_for(alias)):
        starter.catch_up(database_path(alias))


def check_installed(alias: str) -> None:
    """Raise `ImproperlyConfigured` if raftdjango is not in `INSTALLED_APPS`.

    Without the app, the management commands, system checks and admin page are missing. A system
    check cannot detect this, because Django only runs the checks of installed applications.
    """
    if not component_overrides and apps.apps_ready and not apps.is_installed("raftdjango"):
        raise ImproperlyConfigured(
            f"DATABASES[{alias!r}] uses the engine {ENGINE!r}, but 'raftdjango' is not in "
            "INSTALLED_APPS. Add this line to your settings: "
            'INSTALLED_APPS += ["raftdjango"]'
        )


def _set_up(alias: str) -> None:
    """Start an on-demand raftnode for a new database.

    Raise `ClusterUnavailable` if an existing database file must be adopted first.
    """
    if alias in component_overrides:
        return
    if instructions := adoption_instructions(database_path(alias)):
        raise ClusterUnavailable(instructions)
    if starter := starter_for(alias):
        starter.start()


def _new_client(django: DjangoState) -> NodeClient:
    return component_overrides.get(django.alias, _DEFAULT_COMPONENTS).client(django)
