"""A single-node cluster that runs inside the test process, without a raftnode.

Proposals are encoded, decoded and applied one at a time by the real applier, using a second
connection to the database file. A test therefore exercises the entire write path except for the
network. Inside Django's `TestCase`, entries are applied on the test's own connection instead (see
`testcase.py`). Child processes use their parent's cluster (see `children.py`).
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, cast

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

from raftdjango.backends.node_client import LockedOut, Outcome, proposal_ids
from raftdjango.backends.node_client.local_database import local_outcome
from raftdjango.backends.sqlite3.capture.journal import new_pins
from raftdjango.backends.sqlite3.replication import ConnectionComponents, replication_of
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    Command,
    RaiseFormatVersion,
    Statement,
    WriteSet,
    encode_command,
)
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.events import WATCHERS
from raftdjango.formats.system_tables.schema import EVENT, SUBSCRIPTION, stored_outcome
from raftdjango.formats.wire.application_pb2 import KeepLock
from raftdjango.formats.wire.status import MemberState, healthy_status, unreported_row
from raftdjango.node.applier import Applier, LogEntry, commands, open_database
from raftdjango.node.applier.conflict_winners import ConflictWinners
from raftdjango.testing import children, contents, injection
from raftdjango.testing.applier import TERM, verify_digest
from raftdjango.testing.leader import InProcessLeader
from raftdjango.testing.rewinding import Rewinder
from raftdjango.testing.testcase import (
    CommitterUnderTest,
    ConsistentReadsUnderTest,
    RouterUnderTest,
    in_test_case,
)
from raftdjango.utils.forks import acquire_barriers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.formats.entries import ApplyResult
    from raftdjango.formats.wire.application_pb2 import LockEvent, LockRequest, LockState
    from raftdjango.formats.wire.commit_token import CommitToken
    from raftdjango.formats.wire.status import MemberStatus, Status

TRANSACTION_BYTES_MAX = 64 * 1024 * 1024
APPLIED_INDEX_SQL = "SELECT applied_index FROM main.raftdjango_state"


class InProcessCluster:
    """The leader and the applier of a test database."""

    _cluster_by_path: ClassVar[dict[str, InProcessCluster]] = {}
    _registered_paths: ClassVar[set[str]] = set()
    _lock: ClassVar[threading.Lock] = threading.Lock()

    def __init__(self, path: str) -> None:
        self.path = path
        self.winners = ConflictWinners()
        self.leader = InProcessLeader(self._apply)
        self.connection_lock = threading.Lock()
        """Prevents other threads from forking the process while the connection is in use."""
        self.connection = open_database(path)
        self.rewinder = Rewinder(self.connection, self.connection_lock)
        self.applier = Applier(
            self.connection,
            lock_timeout_s=30.0,
            after_write_set=partial(verify_digest, self.connection),
        )
        self.applier.prepare()
        if self.applier.state.format_version < FORMAT_VERSION:
            commands.raise_format_version(
                self.connection.cursor(), RaiseFormatVersion(FORMAT_VERSION)
            )
            self.applier.prepare()
        self._started_at = time.monotonic()
        self._start_time_ms = self.applier.state.time_ms
        self._contents: contents.Contents = {}
        self._contents_index: int | None = None
        """The applied index at which `_contents` was read."""

    @classmethod
    def register(cls, path: str) -> None:
        """Register a file as a test database. This class never writes to unregistered files."""
        with cls._lock:
            cls._registered_paths.add(_absolute_path(path))
        cls.of(path)

    @classmethod
    def is_registered(cls, path: str) -> bool:
        """Return whether a file is registered as a test database."""
        return _absolute_path(path) in cls._registered_paths

    @classmethod
    def is_local(cls, path: str) -> bool:
        """Return whether a file's cluster runs in this process rather than in its parent."""
        return isinstance(cls.of(path), cls)

    @classmethod
    def inherit(cls, path: str, address: str) -> None:
        """In a spawned process, forward all writes for `path` to the parent at `address`."""
        with cls._lock:
            path = _absolute_path(path)
            if path not in cls._registered_paths:
                cls._registered_paths.add(path)
                cls._cluster_by_path[path] = _parent_cluster(address, path)

    @classmethod
    def address(cls) -> str:
        """Start serving this process's clusters to child processes, and return the address."""
        with cls._lock:
            address = _server.listen()
            _server.serve()
        return address

    @classmethod
    def serves(cls, path: str) -> bool:
        """Return whether a file is one of this process's test databases."""
        return _absolute_path(path) in cls._registered_paths

    @classmethod
    def of(cls, path: str) -> InProcessCluster:
        """Return the cluster for a test database, creating the cluster if necessary."""
        path = _absolute_path(path)
        with cls._lock:
            if path not in cls._registered_paths:
                raise ClusterUnavailable(
                    f"{path} is not one of this process's test databases, so it can only be "
                    "modified through a raftnode."
                )
            if path not in cls._cluster_by_path:
                cls._cluster_by_path[path] = cls(path)
            return cls._cluster_by_path[path]

    @classmethod
    def close(cls, path: str, *, unregister: bool = False) -> bool:
        """Close the cluster for a file, and return whether the file was a test database.

        If `unregister` is true, the file is no longer treated as a test database afterward.
        """
        path = _absolute_path(path)
        with cls._lock:
            cluster = cls._cluster_by_path.pop(path, None)
            was_registered = path in cls._registered_paths
            if unregister:
                cls._registered_paths.discard(path)
        if isinstance(cluster, cls):
            cluster.connection.close()
        return was_registered

    def time_ms(self) -> int:
        """Return the cluster time, which continues from the value stored in the database."""
        return self._start_time_ms + int((time.monotonic() - self._started_at) * 1000) + 1

    def applied_index(self) -> int:
        return self.applier.state.applied_index

    def catch_up(self) -> int:
        """Give the file any commits that `faults.lag()` has hidden. Return its applied index."""
        self.rewinder.catch_up()
        return self.applied_index()

    def _apply(self, command: bytes) -> Outcome:
        """Apply a command as the next log entry."""
        index = self.catch_up() + 1
        with self.connection_lock:
            (applied,) = self.applier.apply_batch([LogEntry(index, TERM, self.time_ms(), command)])
        assert applied.result is not None
        self.winners.record(index, command, applied.result)
        winner_index = self.winners.find(index, applied.result)
        return Outcome(applied.result, index, winner_index=winner_index or index)

    def notify_connections(self) -> None:
        """Apply a no-op schema change so that all connections notice an unreplicated write."""
        no_op = WriteSet(
            self.applier.state.schema_version, (Statement("SELECT 1", (), new_pins()),)
        )
        proposal_id = proposal_ids.next()
        self.leader.propose(proposal_id, encode_command(Command(proposal_id, 0, no_op)))

    def read_contents(self) -> contents.Contents:
        """Return the committed cache entries, files, messages and tasks."""
        self.catch_up()
        with self.connection_lock:
            if self._contents_index != self.applied_index():
                self._contents = contents.read(self.connection)
                self._contents_index = self.applied_index()
            return self._contents

    def write_contents(self, new_contents: contents.Contents) -> None:
        """Replace the cache entries, files, messages and tasks."""
        if new_contents != self.read_contents():
            with self.connection_lock:
                contents.write(self.connection, new_contents)
            self.notify_connections()

    def forget_changes(self) -> None:
        """Delete all recorded change events and the subscriptions created by `watch()`."""
        self.catch_up()
        with self.connection_lock:
            if has_table(self.connection, EVENT):
                self.connection.execute(f"DELETE FROM {EVENT}")
                self.connection.execute(f"DELETE FROM {SUBSCRIPTION} WHERE reader = ?", (WATCHERS,))


class _ParentProxy:
    """A child process's proxy for a cluster in the parent, or for an attribute of that cluster."""

    def __init__(self, parent: children.ParentClient, path: str, name: str = "") -> None:
        self.parent = parent
        self.path = path
        self._attribute_path = name

    def __getattr__(self, name: str) -> _ParentProxy:
        proxy = _ParentProxy(self.parent, self.path, f"{self._attribute_path}.{name}".lstrip("."))
        setattr(self, name, proxy)
        return proxy

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.parent.call(self.path, self._attribute_path, args, kwargs)


def _parent_cluster(address: str, path: str) -> InProcessCluster:
    return cast("InProcessCluster", _ParentProxy(children.ParentClient(address), path))


@contextmanager
def _child_session() -> Iterator[Callable[..., Any]]:
    """Yield a request handler for a child's thread, and release the thread's locks on exit."""
    tokens: set[tuple[InProcessLeader, bytes]] = set()

    def handle(path: str, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        cluster = InProcessCluster.of(path)
        if name == "leader.lock":
            tokens.add((cluster.leader, args[0].proposal_id))
        return attrgetter(name)(cluster)(*args, **kwargs)

    try:
        yield handle
    finally:
        for leader, token in tokens:
            leader.unlock(token, keep_rows=False)


_server = children.ParentServer(_child_session)


class _ForkHooks:
    """Fork handlers that replace each cluster in the child with a proxy to the parent."""

    def before(self) -> None:
        # A thread that holds a barrier may have to write before it can release that barrier.
        locks = acquire_barriers()
        locks.enter_context(InProcessCluster._lock)
        self._locks = locks
        self._local_clusters = [
            cluster
            for cluster in InProcessCluster._cluster_by_path.values()
            if not isinstance(cluster, _ParentProxy)
        ]
        for cluster in self._local_clusters:
            self._locks.enter_context(cluster.connection_lock)
        self._address = _server.listen() if self._local_clusters else ""

    def in_parent(self) -> None:
        with self._locks:
            _server.serve()

    def in_child(self) -> None:
        with self._locks:
            _server.reset_after_fork()
            for cluster in InProcessCluster._cluster_by_path.values():
                if isinstance(cluster, _ParentProxy):
                    cluster.parent.reset_after_fork()
            for cluster in self._local_clusters:
                # As long as the inherited connection is open, SQLite assumes that the child holds
                # the parent's file locks.
                cluster.connection.close()
                proxy = _parent_cluster(self._address, cluster.path)
                InProcessCluster._cluster_by_path[cluster.path] = proxy


if hasattr(os, "register_at_fork"):
    _fork_hooks = _ForkHooks()
    os.register_at_fork(
        before=_fork_hooks.before,
        after_in_parent=_fork_hooks.in_parent,
        after_in_child=_fork_hooks.in_child,
    )


def _absolute_path(path: str) -> str:
    # This runs on every write, and `os.path` is several times faster than `pathlib`.
    return os.path.abspath(path)  # noqa: PTH100


class InProcessClient:
    """The `NodeClient` implementation for connections to a test database."""

    transaction_bytes_max = TRANSACTION_BYTES_MAX

    def __init__(self, django: DjangoState) -> None:
        self._django = django
        self._tokens: set[tuple[InProcessLeader, bytes]] = set()
        """The transactions that may be holding locks. `close()` releases their locks."""

    @property
    def cluster(self) -> InProcessCluster:
        """The cluster for the connection's current database file."""
        return InProcessCluster.of(self._django.path)

    # -- NodeClient -----------------------------------------------------------------------------

    def cluster_time_ms(self) -> int:
        return self.cluster.time_ms()

    def format_version(self) -> int:
        """Return the latest format version, since a test cluster never includes older releases."""
        return FORMAT_VERSION

    def propose(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        timeout_s: float,
        fail_if_locked: bool = False,
        wait_while_applying: bool = False,
    ) -> Outcome:
        """Apply the command once no conflicting lock is held, or trigger an injected fault."""
        cluster = self.cluster
        wrapper = self._django.wrapper
        if wrapper.connection is not None:
            router = replication_of(wrapper).transaction.router
            if not isinstance(router, RouterUnderTest):
                raise ImproperlyConfigured(
                    f"This thread connected to database {wrapper.alias!r} before it became a test "
                    "database. Close the connection first by calling "
                    "django.db.connections.close_all()."
                )
            if in_test_case(wrapper):
                return router.apply_in_test_transaction(command, cluster.time_ms())
        try:
            outcome = injection.apply_or_fail(
                self._django.alias,
                command,
                applied_index=cluster.catch_up,
                apply=lambda: cluster.leader.propose(
                    proposal_id, command, fail_if_locked=fail_if_locked
                ),
                unlock=lambda: self.unlock(proposal_id),
            )
        except LockedOut:
            raise
        except BaseException:
            self.unlock(proposal_id)
            raise
        self.unlock(proposal_id)
        return outcome

    def propose_leases(
        self, commands: Mapping[bytes, bytes], *, timeout_s: float, releasing: bytes = b""
    ) -> dict[bytes, ApplyResult]:
        """Apply the leases one at a time, since there is no round trip to save."""
        results = {}
        for proposal_id, command in commands.items():
            with suppress(OperationalError):
                outcome = self.propose(proposal_id, command, timeout_s=timeout_s)
                results[proposal_id] = outcome.apply_result
        return results

    def refresh(
        self, *, timeout_s: float, may_skip_migration: bool = False, retry: bool = True
    ) -> int:
        """Catch up immediately and return the applied index, or trigger an injected fault."""
        injection.fail_wait_if_injected(self._django.alias)
        if not InProcessCluster.serves(self._django.path):
            return 0  # A test can read another file, but nothing in the test writes to that file.
        self.cluster.catch_up()
        return self._commit_index()

    def _commit_index(self) -> int:
        if in_test_case(self._django.wrapper):
            connection = self._django.wrapper.connection
            return int(connection.execute(APPLIED_INDEX_SQL).fetchone()[0])
        return self.cluster.applied_index()

    def lock(self, take: LockRequest, *, timeout_s: float) -> LockState:
        """Request row locks or the write lock from the in-process leader."""
        cluster = self.cluster
        self._tokens.add((cluster.leader, take.proposal_id))
        state = cluster.leader.lock(take, timeout_s)
        state.index = cluster.catch_up() if state.index else 0
        return state

    def keep_alive(self, token: bytes, *, waits_for_rows: bool = False) -> LockState:
        return self.cluster.leader.keep_alive(token, waits_for_rows=waits_for_rows)

    def restore_rows(self, token: bytes, rows: bytes, *, previous_token: bytes = b"") -> LockState:
        params = KeepLock(proposal_id=token, rows=rows, previous_proposal_id=previous_token)
        return self.cluster.leader.restore_rows(params)

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        leader = self.cluster.leader
        leader.unlock(token, keep_rows=keep_rows)
        if not keep_rows:
            self._tokens.discard((leader, token))

    def queue_lock_event(self, event: LockEvent) -> None:
        """Ignore the event, since a test cluster does not collect activity statistics."""

    def activity(self, *, timeout_s: float) -> dict[str, Any]:
        return {}

    def resolve(self, uncertain: CommitToken, *, timeout_s: float) -> bool | None:
        """Return whether the proposal was applied.

        The result is always known, because this cluster applies proposals synchronously.
        """
        if in_test_case(self._django.wrapper):
            outcome = stored_outcome(self._django.wrapper.connection, uncertain.proposal_id)
            return outcome is not None and outcome[0].kind is ApplyResultKind.APPLIED
        self.cluster.catch_up()
        result, _ = local_outcome(Path(self.cluster.path), uncertain.proposal_id)
        return result is not None and result.kind is ApplyResultKind.APPLIED

    def status(self, *, timeout_s: float, of_member: bool = False) -> Status:
        """Return the status of a cluster whose only member is the leader."""
        index = self._commit_index()
        member: MemberStatus = {
            **unreported_row(MemberState.UP),
            "id": "test",
            "address": "",
            "role": "leader",
            "match_index": index,
            "lag": 0,
            "last_contact_ms": 0,
            "heard_ms": 0,
        }
        return {
            "node": "test",
            "cluster_id": None,
            "role": "leader",
            "term": TERM,
            "leader": "test",
            "commit_index": index,
            "applied_index": index,
            "members": [member],
            "last_backup": None,
            "checks": {},
            "last_alert": None,
            "last_rehearsal": None,
            "last_comparison": None,
            "health": healthy_status("The cluster runs on one machine, inside the test process."),
        }

    def close(self) -> None:
        """Release all locks that were acquired through this client."""
        while self._tokens:
            leader, token = self._tokens.pop()
            leader.unlock(token, keep_rows=False)


TEST_COMPONENTS = ConnectionComponents(
    InProcessClient, CommitterUnderTest, ConsistentReadsUnderTest, RouterUnderTest
)
"""The classes that test database connections use instead of the production classes."""
