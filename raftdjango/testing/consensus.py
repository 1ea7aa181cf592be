"""A cluster of one inside the test's own process: no node, no sockets, the real applier.

Every proposal is encoded, decoded and applied by `raftdjango.applier` through a second connection to
the same file, one at a time; inside Django's `TestCase`, on the test's own connection.  So tests
exercise the whole way of a write except for the network.

In verify mode each write-set carries a digest of the tables it touches, and the applier compares:
whatever capture had missed fails the test that wrote it.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from raftdjango.applier import Applier, LogEntry, commands, open_database
from raftdjango.applier.winners import Winners
from raftdjango.backends.sqlite3.capture.journal import new_pins
from raftdjango.client import LockedOut, Outcome, proposal_ids
from raftdjango.client.local_database import local_outcome
from raftdjango.entries import (
    LEVEL,
    Command,
    RaiseLevel,
    Statement,
    VerdictKind,
    WriteSet,
    decode_command,
    encode_command,
)
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.sql.digests import expected_digest
from raftdjango.system_tables.schema import stored_outcome
from raftdjango.testing import faults
from raftdjango.testing.leader import Leader

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.base import DatabaseWrapper
    from raftdjango.client.uncertain import Uncertain
    from raftdjango.wire.worker_pb2 import LockRequest, LockState

TRANSACTION_BYTES_MAX = 64 * 1024 * 1024
FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"
APPLIED_INDEX_SQL = "SELECT applied_index FROM main.raftdjango_state"


class Consensus:
    """The log and the applier of one database file in this process."""

    _all: ClassVar[dict[tuple[int, str], Consensus]] = {}
    _allowed: ClassVar[set[str]] = set()
    _lock: ClassVar[threading.Lock] = threading.Lock()

    def __init__(self, path: str) -> None:
        self.path = path
        self.winners = Winners()
        self.leader = Leader(self._apply)
        self.connection = open_database(path)
        self.applier = Applier(self.connection, patience_s=30.0)
        self.applier.prepare()
        if self.applier.state.level < LEVEL:
            commands.raise_level(self.connection.cursor(), RaiseLevel(LEVEL))
            self.applier.prepare()
        self._started = time.monotonic()
        self._time_ms = self.applier.state.time_ms

    @classmethod
    def allow(cls, path: str) -> None:
        """Make a file a test database: no other may be written without its cluster."""
        with cls._lock:
            cls._allowed.add(_absolute(path))
        cls.of(path)

    @classmethod
    def of(cls, path: str) -> Consensus:
        """The consensus of a test database; a forked child has its own."""
        path = _absolute(path)
        key = os.getpid(), path
        with cls._lock:
            if path not in cls._allowed:
                raise ClusterUnavailable(
                    f"{path} is not a test database of this process; "
                    "what is written to it must go through its node."
                )
            if key not in cls._all:
                cls._all[key] = cls(path)
            return cls._all[key]

    @classmethod
    def close(cls, path: str, *, forget: bool = False) -> bool:
        """Close the file, if it is open here; whether it was a test database."""
        path = _absolute(path)
        with cls._lock:
            consensus = cls._all.pop((os.getpid(), path), None)
            known = path in cls._allowed
            if forget:
                cls._allowed.discard(path)
        if consensus is not None:
            consensus.connection.close()
        return known

    def time_ms(self) -> int:
        """Cluster time: never goes back, and follows no machine's clock."""
        return self._time_ms + int((time.monotonic() - self._started) * 1000) + 1

    def _apply(self, command: bytes) -> Outcome:
        """Apply a command as the next entry."""
        index = self.applier.state.applied_index + 1
        (applied,) = self.applier.apply_batch([LogEntry(index, 1, self.time_ms(), command)])
        assert applied.verdict is not None
        self.winners.note(index, command, applied.verdict)
        won = self.winners.find(index, applied.verdict)
        return Outcome(applied.verdict, index, winner_index=won or index)

    def follow(self) -> None:
        """Go on after others have written to the file: to all it is as if its schema had changed."""
        nothing = WriteSet(
            self.applier.state.schema_version, (Statement("SELECT 1", (), new_pins()),)
        )
        proposal_id = proposal_ids.next()
        self.leader.propose(proposal_id, encode_command(Command(proposal_id, 0, nothing)))


def _absolute(path: str) -> str:
    return os.path.abspath(path)  # noqa: PTH100 - several times as fast as a Path, at each write


def _without_foreign_keys(encoded: bytes) -> bytes:
    command = decode_command(encoded)
    assert isinstance(command.body, WriteSet)
    return encode_command(replace(command, body=replace(command.body, foreign_keys_off=True)))


class InProcessClient:
    """`NodeClient` of tests; made by `raftdjango.client.connect()` once `switch_to_tests` was called."""

    transaction_bytes_max = TRANSACTION_BYTES_MAX
    in_process = True

    def __init__(self) -> None:
        self._wrapper: Callable[[], DatabaseWrapper | None] = lambda: None
        self._tokens: set[tuple[Leader, bytes]] = set()
        """The transactions that may have locks, which `close` ends."""
        self._nested: tuple[sqlite3.Connection, Applier] | None = None

    def bind(self, wrapper: DatabaseWrapper) -> None:
        """Called by the connection that this client is for."""
        self._wrapper = weakref.ref(wrapper)

    @property
    def wrapper(self) -> DatabaseWrapper:
        """The connection that this client is for."""
        wrapper = self._wrapper()
        assert wrapper is not None
        return wrapper

    @property
    def consensus(self) -> Consensus:
        """The consensus of the connection's present database file."""
        return Consensus.of(str(self.wrapper.settings_dict["NAME"]))

    # -- NodeClient -----------------------------------------------------------------------------

    def cluster_time_ms(self) -> int:
        """Present cluster time."""
        return self.consensus.time_ms()

    def level(self) -> int:
        """No node here is of another release."""
        return LEVEL

    def propose(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        timeout_s: float,
        may_send_back: bool = False,
    ) -> Outcome:
        """Apply as soon as no other thread's lock is in the way."""
        consensus = self.consensus
        try:
            outcome = faults.pass_on(
                self.wrapper.alias,
                command,
                applied_index=lambda: consensus.applier.state.applied_index,
                apply=lambda: consensus.leader.propose(
                    proposal_id, command, may_send_back=may_send_back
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
        """The applied index: there is no leader to ask."""
        if self.wrapper.replication.nested.active:
            connection = self.wrapper.connection
            return int(connection.execute(APPLIED_INDEX_SQL).fetchone()[0])
        return self.consensus.applier.state.applied_index

    def lock(self, take: LockRequest, *, timeout_s: float) -> LockState:
        """See `raftdjango.client.NodeClient.lock`; among the threads of this process."""
        consensus = self.consensus
        self._tokens.add((consensus.leader, take.proposal_id))
        state = consensus.leader.lock(take, timeout_s)
        state.index = consensus.applier.state.applied_index if state.index else 0
        return state

    def keep(self, token: bytes) -> LockState:
        """See `raftdjango.client.NodeClient.keep`."""
        return self.consensus.leader.keep(token)

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        """See `raftdjango.client.NodeClient.unlock`."""
        leader = self.consensus.leader
        leader.unlock(token, keep_rows=keep_rows)
        if not keep_rows:
            self._tokens.discard((leader, token))

    def resolve(self, uncertain: Uncertain, *, timeout_s: float) -> bool | None:
        """At once: what was not applied when it was proposed never will be."""
        if self.wrapper.replication.nested.active:
            found = stored_outcome(self.wrapper.connection, uncertain.proposal_id)
            return found is not None and found[0].kind is VerdictKind.APPLIED
        verdict, _ = local_outcome(Path(self.consensus.path), uncertain.proposal_id)
        return verdict is not None and verdict.kind is VerdictKind.APPLIED

    def status(self, *, timeout_s: float) -> dict[str, Any]:
        """As a cluster of one."""
        index = self.refresh(timeout_s=timeout_s)
        member = {"id": "test", "address": "", "role": "leader", "match_index": index, "lag": 0}
        return {
            "node": "test",
            "cluster_id": None,
            "role": "leader",
            "term": 1,
            "leader": "test",
            "commit_index": index,
            "applied_index": index,
            "members": [{**member, "last_contact_ms": 0}],
        }

    def close(self) -> None:
        """End the locks that were taken through this client."""
        self._nested = None
        while self._tokens:
            leader, token = self._tokens.pop()
            leader.unlock(token, keep_rows=False)

    # -- what only tests can do -----------------------------------------------------------------

    def propose_nested(self, connection: sqlite3.Connection, command: bytes) -> Outcome:
        """Apply inside the transaction of a test case, on its own connection."""
        return faults.pass_on(
            self.wrapper.alias,
            command,
            applied_index=lambda: int(connection.execute(APPLIED_INDEX_SQL).fetchone()[0]),
            apply=lambda: self._apply_nested(connection, command),
            unlock=lambda: None,
        )

    def _apply_nested(self, connection: sqlite3.Connection, command: bytes) -> Outcome:
        if self._nested is None or self._nested[0] is not connection:
            pinning = self.wrapper.replication.capture.pinning
            self._nested = connection, Applier(connection, nested=True, pinning=pinning)
        index = int(connection.execute(APPLIED_INDEX_SQL).fetchone()[0]) + 1
        entry = LogEntry(index, 1, self.consensus.time_ms(), command)
        verdict = self._nested[1].apply_nested(entry)
        if verdict.message == FOREIGN_KEY_FAILED:
            # As in any TestCase, a deferred foreign key is looked at when the test ends.
            entry = replace(entry, command=_without_foreign_keys(command))
            connection.execute("DELETE FROM main.raftdjango_outcome WHERE log_index = ?", (index,))
            connection.execute("UPDATE main.raftdjango_state SET applied_index = ?", (index - 1,))
            verdict = self._nested[1].apply_nested(entry)
        return Outcome(verdict, index, winner_index=index)

    @property
    def _verifies(self) -> bool:
        return bool(self.wrapper.settings_dict["TEST"].get("VERIFY", False))

    @property
    def goes_whole_way(self) -> bool:
        """Whether writes inside a test case's transaction are captured and applied."""
        return self._verifies or faults.are_injected(self.wrapper.alias)

    def verifiable(self, connection: sqlite3.Connection, write_set: WriteSet) -> WriteSet:
        """In verify mode, the write-set with the digest that the applier compares."""
        if not self._verifies:
            return write_set
        return replace(write_set, expected_digest=expected_digest(connection, write_set))
