"""Asks the raftnode for the cluster's write lock and for row locks, and gives them back."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3 import watchdog
from raftdjango.backends.sqlite3.modes import IMMEDIATE, LIMIT_S
from raftdjango.client import callers, proposal_ids
from raftdjango.conf import get_settings
from raftdjango.entries import Wanted
from raftdjango.entries.locked_rows import encode_locked_rows
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.wire.worker_pb2 import LockRequest, LockState, Note

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.sqlite3.modes import Mode
    from raftdjango.client import NodeClient
    from raftdjango.entries import LockedRow

WAIT_S = LIMIT_S + 5
"""How long a transaction waits until it has the lock, unless `OPTIONS["timeout"]` is longer."""
GRACE_S = 1.0
"""The nodes take the lock away this much later than the worker should have yielded it."""
QUEUE_TIMEOUT_S_MIN = 0.75
"""Three of the leader's answers fit into this time, however short the election timeout is."""

_without_node: set[str] = set()
"""The databases whose raftnode did not answer last time. Readers do not wait for it again."""


@dataclass(slots=True, eq=False)
class LockHold:
    """One stretch of time for which a transaction has the write lock."""

    token: bytes
    """The id by which the leader knows the transaction."""
    since: float
    """When the lock was granted, by the monotonic clock. `Mode` explains the two limits below."""
    idle_s: float
    limit_s: float
    locked_tables: frozenset[str]
    """The tables in which others had locked rows when the lock was granted."""
    caller: str
    """The view, task or command, for the notes that other threads send."""
    is_over: bool = False
    """Whether the transaction has to yield as soon as it can."""
    is_lost: bool = False
    """Whether the leader has taken the lock away already."""
    has_progressed: bool = False
    """Whether the transaction has finished a new statement since it got the lock."""
    watched_s: float = 0.0
    """How long after `since` the watchdog made its last check."""
    was_idle: bool = False
    """Whether the transaction yields because it has been idle."""

    @property
    def why_given_back(self) -> Note.Event:
        """Why the transaction gives the lock back before its end."""
        if self.is_lost:
            return Note.LOST_OUTAGE
        if self.was_idle:
            return Note.LOST_IDLE
        is_overdue = time.monotonic() - self.since >= self.limit_s
        return Note.LOST_BUSY if is_overdue else Note.LOST_WAITING


class WriteLock:
    """Takes and releases the write lock and the row locks for the transactions of
    one connection."""

    ask_to_yield: Callable[[LockHold, float | None], None]
    """The watchdog calls this from its own thread. The transaction sets it."""
    idle_s: Callable[[], float]
    """Likewise. It returns for how long the transaction has executed no statement."""

    def __init__(
        self,
        alias: str,
        timeout_s: float,
        *,
        client: Callable[[], NodeClient],
        new_client: Callable[[], NodeClient],
        later_holders: Callable[[], list[Callable[[], None]]],
    ) -> None:
        self._alias = alias
        self._client = client
        self._new_client = new_client
        self._later_holders = later_holders
        self.timeout_s = timeout_s
        """The database's `OPTIONS["timeout"]`."""
        self.token = b""
        """The transaction's id at the leader, and the id of its proposal. It is empty at first."""
        self.hold: LockHold | None = None
        self._rows: set[LockedRow] = set()
        self._waited_s = 0.0
        """How long the transaction has waited for the write lock in vain, since it last had it."""

    def take(self, mode: Mode, *, optional: bool = False) -> bool:
        """Wait for the write lock, and until this machine shows every earlier write.

        Raise `ClusterUnavailable` if the lock does not come. If it is `optional` and no leader or
        raftnode answers, return False within an election timeout instead.
        """
        settings, alias = get_settings(), self._alias
        idle_s = mode.idle_s
        if idle_s is None:
            idle_s = self.timeout_s if mode.name == IMMEDIATE else settings.lock_yield_ms / 1000
        timeout_s = settings.election_timeout_ms / 1000 if optional else settings.commit_timeout_s
        self._drop_hold()
        self.token = self.token or proposal_ids.next()
        take = LockRequest(
            proposal_id=self.token,
            hold_limit_ms=_milliseconds(mode.limit_s + 2 * GRACE_S),
            silence_ms=_milliseconds(min(idle_s, LIMIT_S) + GRACE_S),
            stall_timeout_ms=_milliseconds(max(timeout_s, QUEUE_TIMEOUT_S_MIN)),
            optional=optional,
            holder=f"process {os.getpid()} ({callers.program()})",
            caller=callers.current(),
        )
        asked_at = time.monotonic() - self._waited_s
        deadline = asked_at + max(WAIT_S, self.timeout_s)
        try:
            is_futile = optional and alias in _without_node
            state = self._wait(take, 0 if is_futile else timeout_s, deadline)
        except ClusterUnavailable:
            _without_node.add(alias)
            if optional:
                return False
            raise
        _without_node.discard(alias)
        self._waited_s = 0.0 if state.granted else time.monotonic() - asked_at
        if state.granted:
            tables = frozenset(state.locked_tables)
            self.hold = LockHold(
                self.token, time.monotonic(), idle_s, mode.limit_s, tables, take.caller
            )
            holder = watchdog.Holder(alias, self._new_client, self.ask_to_yield, self.idle_s)
            watchdog.watch(self.hold, holder)
            return True
        if state.waiting or not optional:
            self.note(Note.GAVE_UP)
        self.give_back()
        if optional and not state.waiting:
            return False
        why = state.why or "the leader has not granted the write lock"
        raise ClusterUnavailable(f"Nothing was written: {why}.")

    def _wait(self, take: LockRequest, timeout_s: float, deadline: float) -> LockState:
        """Wait in the leader's queue. Ask once even after the deadline, since the lock may be free.

        A thread that has to wait first yields the locks of databases further down in `DATABASES`.
        All threads thus wait in the same order, and no two deadlock.
        """
        later = self._later_holders()
        take.wanted = (Wanted.NOWAIT if later else Wanted.WAIT).value
        while True:
            state = self._client().lock(take, timeout_s=timeout_s)
            if later and not state.granted:
                while later:
                    yield_later = later.pop()
                    yield_later()
                take.wanted = Wanted.WAIT.value
            elif not state.waiting or time.monotonic() >= deadline:
                return state

    def must_yield(self) -> bool:
        """Return whether the transaction has the write lock and has been asked to give it up."""
        hold = self.hold
        if hold is None:
            return False
        # Under gevent the watchdog runs only while the holder sleeps.
        if time.monotonic() - hold.since - hold.watched_s > 10 * watchdog.LOOK_S:
            time.sleep(0.001)
        return hold.is_over

    def take_rows(
        self, rows: Iterable[LockedRow], wanted: Wanted, *, at_once: bool
    ) -> tuple[int, list[LockedRow]]:
        """Lock rows. Return the index of their last possible write, and those that others have.

        Unless `at_once` is set, wait until this machine has applied that index. After a deadlock,
        or without a leader, the transaction goes on as if it had the rows, since its replay would
        notice a change.
        """
        new = [row for row in dict.fromkeys(rows) if row not in self._rows]
        if not new:
            return 0, []
        self.token = self.token or proposal_ids.next()
        take = LockRequest(
            proposal_id=self.token,
            rows=encode_locked_rows(new),
            wanted=wanted.value,
            at_once=at_once,
            caller=callers.current(),
        )
        state = self._client().lock(take, timeout_s=get_settings().commit_timeout_s)
        taken = [new[position] for position in state.taken]
        if state.granted or not taken:
            self._rows.update(set(new).difference(taken))
        return state.index, taken

    def give_back(self) -> None:
        """Give the write lock back, and keep the row locks."""
        if (hold := self.hold) is not None:
            self._client().note(Note(caller=hold.caller, event=hold.why_given_back))
        self._drop_hold()
        if self.token:
            self._client().unlock(self.token, keep_rows=True)

    def note(self, event: Note.Event) -> None:
        """Have the raftnode count an event of the view, task or command that is running."""
        self._client().note(Note(caller=callers.current(), event=event))

    def end(self) -> None:
        """Give the write lock and the row locks back."""
        self._drop_hold()
        if self.token:
            self._client().unlock(self.token)
        self.forget()

    def forget(self) -> None:
        """Forget locks that have already ended, with the proposal or with the connection."""
        self._drop_hold()
        self.token, self._waited_s = b"", 0.0
        self._rows.clear()

    def _drop_hold(self) -> None:
        hold, self.hold = self.hold, None
        if hold is not None:
            watchdog.unwatch(hold)


def _milliseconds(seconds: float) -> int:
    return int(min(1000 * seconds, 2**32 - 1))
