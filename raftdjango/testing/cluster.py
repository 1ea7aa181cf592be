"""A cluster of one inside the test's own process, with the real applier and no raftnode or socket.

Every proposal is encoded, decoded and applied, one at a time, through a second connection to the
same file. So a test exercises the whole way of a write except for the network. Inside Django's
`TestCase` the entry is applied on the test's own connection instead (`testcase.py`). A child
process uses its parent's cluster (`children.py`).
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, cast

from django.core.exceptions import ImproperlyConfigured

from raftdjango.applier import Applier, LogEntry, commands, open_database
from raftdjango.applier.conflict_winners import ConflictWinners
from raftdjango.backends.sqlite3.capture.journal import new_pins
from raftdjango.backends.sqlite3.replication import Parts, replication_of
from raftdjango.client import LockedOut, Outcome, proposal_ids
from raftdjango.client.local_database import local_outcome
from raftdjango.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    Command,
    RaiseFormatVersion,
    Statement,
    WriteSet,
    encode_command,
)
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.node.status.reports import unreported_row
from raftdjango.node.status.summary import summarize
from raftdjango.sql.schema import has_table
from raftdjango.system_tables.events import WATCHERS
from raftdjango.system_tables.schema import EVENT, SUBSCRIPTION, stored_outcome
from raftdjango.testing import children, injection
from raftdjango.testing.applier import verify_digest
from raftdjango.testing.leader import InProcessLeader
from raftdjango.testing.testcase import CommitterUnderTest, FreshnessUnderTest, in_test_case
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.wire.application_pb2 import LockEvent, LockRequest, LockState
    from raftdjango.wire.commit_token import CommitToken
    from raftdjango.wire.status import MemberStatus, Status

TRANSACTION_BYTES_MAX = 64 * 1024 * 1024
APPLIED_INDEX_SQL = "SELECT applied_index FROM main.raftdjango_state"


class InProcessCluster:
    """The leader and the applier of one test database."""

    _all: ClassVar[dict[str, InProcessCluster]] = {}
    _allowed: ClassVar[set[str]] = set()
    _lock: ClassVar[threading.Lock] = threading.Lock()

    def __init__(self, path: str) -> None:
        self.path = path
        self.winners = ConflictWinners()
        self.leader = InProcessLeader(self._apply)
        self.in_use = threading.Lock()
        """Held while the connection is used, during which no thread may fork."""
        self.connection = open_database(path)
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
        self._started = time.monotonic()
        self._time_ms = self.applier.state.time_ms

    @classmethod
    def allow(cls, path: str) -> None:
        """Declare a file a test database. This class refuses to write to any other."""
        with cls._lock:
            cls._allowed.add(_absolute(path))
        cls.of(path)

    @classmethod
    def is_allowed(cls, path: str) -> bool:
        """Return whether a file is a test database."""
        return _absolute(path) in cls._allowed

    @classmethod
    def inherit(cls, path: str, address: str) -> None:
        """In a spawned process, use the cluster that the process at this address has of the file."""
        with cls._lock:
            if (path := _absolute(path)) not in cls._allowed:
                cls._allowed.add(path)
                cls._all[path] = _of_parent(address, path)

    @classmethod
    def address(cls) -> str:
        """Return where spawned processes reach the clusters of this one."""
        with cls._lock:
            address = _door.open()
            _door.serve()
        return address

    @classmethod
    def of(cls, path: str) -> InProcessCluster:
        """Return the cluster of a test database."""
        path = _absolute(path)
        with cls._lock:
            if path not in cls._allowed:
                raise ClusterUnavailable(
                    f"{path} is not a test database of this process; "
                    "what is written to it must go through its node."
                )
            if path not in cls._all:
                cls._all[path] = cls(path)
            return cls._all[path]

    @classmethod
    def close(cls, path: str, *, forget: bool = False) -> bool:
        """Close this process's cluster of the file. Return whether the file was a test database."""
        path = _absolute(path)
        with cls._lock:
            cluster = cls._all.pop(path, None)
            known = path in cls._allowed
            if forget:
                cls._allowed.discard(path)
        if isinstance(cluster, cls):
            cluster.connection.close()
        return known

    def time_ms(self) -> int:
        """Return the cluster time, which counts on from the time that is stored in the database."""
        return self._time_ms + int((time.monotonic() - self._started) * 1000) + 1

    def applied_index(self) -> int:
        return self.applier.state.applied_index

    def _apply(self, command: bytes) -> Outcome:
        """Apply a command as the next entry."""
        index = self.applied_index() + 1
        with self.in_use:
            (applied,) = self.applier.apply_batch([LogEntry(index, 1, self.time_ms(), command)])
        assert applied.result is not None
        self.winners.record(index, command, applied.result)
        won = self.winners.find(index, applied.result)
        return Outcome(applied.result, index, winner_index=won or index)

    def follow(self) -> None:
        """Apply an empty schema change, so that all connections notice an unreplicated write."""
        nothing = WriteSet(
            self.applier.state.schema_version, (Statement("SELECT 1", (), new_pins()),)
        )
        proposal_id = proposal_ids.next()
        self.leader.propose(proposal_id, encode_command(Command(proposal_id, 0, nothing)))

    def forget_changes(self) -> None:
        """Delete the recorded changes and their watchers."""
        with self.in_use:
            if has_table(self.connection, EVENT):
                self.connection.execute(f"DELETE FROM {EVENT}")
                self.connection.execute(f"DELETE FROM {SUBSCRIPTION} WHERE reader = ?", (WATCHERS,))


class _OfParent:
    """In a child process, stands for a cluster of the parent, or for its leader or a method."""

    def __init__(self, parent: children.Parent, path: str, name: str = "") -> None:
        self.parent, self.path, self._name = parent, path, name

    def __getattr__(self, name: str) -> _OfParent:
        found = _OfParent(self.parent, self.path, f"{self._name}.{name}".lstrip("."))
        setattr(self, name, found)
        return found

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.parent.call(self.path, self._name, args, kwargs)


def _of_parent(address: str, path: str) -> InProcessCluster:
    return cast("InProcessCluster", _OfParent(children.Parent(address), path))


@contextmanager
def _answering() -> Iterator[Callable[..., Any]]:
    """Answer one thread of a child, and end its locks when it is gone."""
    tokens: set[tuple[InProcessLeader, bytes]] = set()

    def answer(path: str, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        cluster = InProcessCluster.of(path)
        if name == "leader.lock":
            tokens.add((cluster.leader, args[0].proposal_id))
        return attrgetter(name)(cluster)(*args, **kwargs)

    try:
        yield answer
    finally:
        for leader, token in tokens:
            leader.unlock(token, keep_rows=False)


_door = children.Door(_answering)


class _Forking:
    """Leaves this process's clusters to the parent when it forks."""

    def before(self) -> None:
        InProcessCluster._lock.acquire()
        self._locks = ExitStack()
        self._locks.callback(InProcessCluster._lock.release)
        self._own = [
            each for each in InProcessCluster._all.values() if not isinstance(each, _OfParent)
        ]
        for cluster in self._own:
            self._locks.enter_context(cluster.in_use)
        self._address = _door.open() if self._own else ""

    def in_parent(self) -> None:
        with self._locks:
            _door.serve()

    def in_child(self) -> None:
        with self._locks:
            _door.forget()
            for cluster in InProcessCluster._all.values():
                if isinstance(cluster, _OfParent):
                    cluster.parent.forget_lines()
            for cluster in self._own:
                # While it is open, SQLite takes the parent's locks on the file for the child's.
                cluster.connection.close()
                InProcessCluster._all[cluster.path] = _of_parent(self._address, cluster.path)


if hasattr(os, "register_at_fork"):
    _forking = _Forking()
    os.register_at_fork(
        before=_forking.before, after_in_parent=_forking.in_parent, after_in_child=_forking.in_child
    )


def _absolute(path: str) -> str:
    return os.path.abspath(path)  # noqa: PTH100 - several times as fast as a Path, at each write


class InProcessClient:
    """The `NodeClient` of a connection to a test database."""

    transaction_bytes_max = TRANSACTION_BYTES_MAX

    def __init__(self, django: DjangoState) -> None:
        self._django = django
        self._tokens: set[tuple[InProcessLeader, bytes]] = set()
        """The transactions that may have locks, which `close` ends."""

    @property
    def cluster(self) -> InProcessCluster:
        """The cluster of the connection's present database file."""
        return InProcessCluster.of(self._django.path)

    # -- NodeClient -----------------------------------------------------------------------------

    def cluster_time_ms(self) -> int:
        return self.cluster.time_ms()

    def format_version(self) -> int:
        """Return the newest format level, since this cluster has no node of an older release."""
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
        """Apply the command as soon as no other thread's lock is in the way, or inject a fault."""
        cluster = self.cluster
        wrapper = self._django.wrapper
        if wrapper.connection is not None:
            committer = replication_of(wrapper).transaction.committer
            if not isinstance(committer, CommitterUnderTest):
                raise ImproperlyConfigured(
                    f"This thread opened the database {wrapper.alias!r} before it became a test "
                    "database. Close that connection first: django.db.connections.close_all()."
                )
            if in_test_case(wrapper):
                return committer.apply_here(command, cluster.time_ms())
        try:
            outcome = injection.apply_or_fail(
                self._django.alias,
                command,
                applied_index=cluster.applied_index,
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

    def refresh(self, *, timeout_s: float) -> int:
        """Return the applied index at once, since no other machine can be ahead."""
        if in_test_case(self._django.wrapper):
            connection = self._django.wrapper.connection
            return int(connection.execute(APPLIED_INDEX_SQL).fetchone()[0])
        return self.cluster.applied_index()

    def lock(self, take: LockRequest, *, timeout_s: float) -> LockState:
        """Ask for a lock, for which the threads of this process compete."""
        cluster = self.cluster
        self._tokens.add((cluster.leader, take.proposal_id))
        state = cluster.leader.lock(take, timeout_s)
        state.index = cluster.applied_index() if state.index else 0
        return state

    def keep(self, token: bytes) -> LockState:
        return self.cluster.leader.keep(token)

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        leader = self.cluster.leader
        leader.unlock(token, keep_rows=keep_rows)
        if not keep_rows:
            self._tokens.discard((leader, token))

    def note(self, note: LockEvent) -> None:
        """Do nothing, since tests count nothing for operators."""

    def activity(self, *, timeout_s: float) -> dict[str, Any]:
        return {}

    def resolve(self, uncertain: CommitToken, *, timeout_s: float) -> bool | None:
        """Answer at once: an entry that was not applied when it was proposed never will be."""
        if in_test_case(self._django.wrapper):
            found = stored_outcome(self._django.wrapper.connection, uncertain.proposal_id)
            return found is not None and found[0].kind is ApplyResultKind.APPLIED
        verdict, _ = local_outcome(Path(self.cluster.path), uncertain.proposal_id)
        return verdict is not None and verdict.kind is ApplyResultKind.APPLIED

    def status(self, *, timeout_s: float, of_member: bool = False) -> Status:
        """Return the status of a cluster whose only member is its leader."""
        index = self.refresh(timeout_s=timeout_s)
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
        status: Status = {
            "node": "test",
            "cluster_id": None,
            "role": "leader",
            "term": 1,
            "leader": "test",
            "commit_index": index,
            "applied_index": index,
            "members": [member],
            "last_backup": None,
            "last_comparison": None,
        }
        return status | {"health": summarize(status)}

    def close(self) -> None:
        """End the locks that were taken through this client."""
        while self._tokens:
            leader, token = self._tokens.pop()
            leader.unlock(token, keep_rows=False)


PARTS = Parts(InProcessClient, CommitterUnderTest, FreshnessUnderTest)
"""What a connection to a test database has in place of the usual parts."""
