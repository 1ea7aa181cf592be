"""Asks the raftnode for the cluster's write lock and for row locks, and gives them back.

Where stock SQLite would have its own write lock, a holder keeps this one for as long as a waiter
would wait there. Where it would not, the holder soon yields.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.conf import settings as django_settings

from raftdjango.backends.sqlite3 import watchdog
from raftdjango.backends.sqlite3.modes import IMMEDIATE, LIMIT_S, READER_LIMIT_S
from raftdjango.client import callers, proposal_ids
from raftdjango.client.interface import as_sentence
from raftdjango.conf import get_settings
from raftdjango.entries import Wanted
from raftdjango.entries.locked_rows import encode_locked_rows
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.wire.application_pb2 import LockEvent, LockRequest, LockState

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
    is_firm: bool
    """Whether it lasts as stock SQLite's lock does, so also while the thread waits for another."""
    reader_idle_s: float | None
    """How long the holder may be idle until it writes. None if the same limits hold for both."""
    read_until: float | None
    """When a holder that has only read must yield. None until its replay and query are done."""
    alias: str
    holder: WriteLock
    """A weak proxy, so that the locks of a thread end with it."""
    thread: int
    deciding: threading.RLock = field(default_factory=threading.RLock)
    """Keeps the first write and the watchdog's release of a reader apart."""
    waits_against_order: bool = False
    """Whether the thread needs the lock of a database that comes earlier in `DATABASES`."""
    is_wanted: bool = False
    """Whether others were waiting at the watchdog's last check."""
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
    def why_given_back(self) -> LockEvent.Event:
        """Why the transaction gives the lock back before its end."""
        if self.is_lost:
            return LockEvent.LOST_OUTAGE
        if self.was_idle:
            return LockEvent.LOST_IDLE
        now = time.monotonic()
        is_overdue = now - self.since >= self.limit_s or self.has_read_enough(now)
        return LockEvent.LOST_BUSY if is_overdue else LockEvent.LOST_WAITING

    def has_read_enough(self, now: float) -> bool:
        """Return whether a holder that has only read has had its time."""
        if self.reader_idle_s is None:
            return False
        if self.read_until is None and self.has_progressed:
            self.read_until = now + READER_LIMIT_S
        return self.read_until is not None and now >= self.read_until


class WriteLock:
    """Takes and releases the write lock and the row locks for one connection's transactions."""

    ask_to_yield: Callable[[LockHold, float | None], None]
    """Yields if the transaction has been idle for so long, or at once. The transaction sets it."""
    idle_s: Callable[[], float]
    """Likewise. It returns for how long the transaction has executed no statement."""

    def __init__(
        self,
        alias: str,
        timeout_s: float,
        *,
        client: Callable[[], NodeClient],
        new_client: Callable[[], NodeClient],
    ) -> None:
        self._alias, self._client, self.new_client = alias, client, new_client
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
        idle_s, yield_s = mode.idle_s, settings.lock_yield_ms / 1000
        is_firm = mode.name == IMMEDIATE
        reader_idle_s = yield_s if mode.tells_readers_apart else None
        if idle_s is None:
            idle_s = self.timeout_s if is_firm or reader_idle_s else yield_s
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
            is_query = optional and not is_firm
            state = self._wait(take, 0 if is_futile else timeout_s, deadline, is_query=is_query)
        except ClusterUnavailable:
            _without_node.add(alias)
            if optional:
                return False
            raise
        _without_node.discard(alias)
        self._waited_s = 0.0 if state.granted else time.monotonic() - asked_at
        if state.granted:
            self.hold = LockHold(
                self.token,
                now := time.monotonic(),
                idle_s,
                mode.limit_s,
                frozenset(state.locked_tables),
                take.caller,
                is_firm,
                reader_idle_s,
                now + READER_LIMIT_S if optional else None,
                alias,
                weakref.proxy(self),
                threading.get_ident(),
            )
            watchdog.watch(self.hold)
            return True
        if not optional or time.monotonic() >= deadline:
            self.note(LockEvent.GAVE_UP)
        self.give_back()
        if optional and not state.waiting:
            return False
        reason = as_sentence(state.reason or "The leader has not granted the write lock.")
        raise ClusterUnavailable(f"Nothing was written: {reason}")

    def _wait(
        self, take: LockRequest, timeout_s: float, deadline: float, *, is_query: bool
    ) -> LockState:
        """Wait in the leader's queue. Ask once even after the deadline, since the lock may be free.

        A deadlock needs a thread that waits against the order of `DATABASES`. So such a thread
        yields its later locks: a firm one once its waiter has another lock too, others at once.
        A query, which would not wait on SQLite, stops waiting once others want a firm lock.
        """
        mine = watchdog.held_by(threading.get_ident())
        aliases = list(django_settings.DATABASES) if mine else []
        later = [each for each in mine if each.alias in aliases[aliases.index(self._alias) + 1 :]]
        yielding = [each for each in later if not each.is_firm]
        take.wanted = (Wanted.NOWAIT if yielding else Wanted.WAIT).value
        kept = (each for each in mine if each.reader_idle_s is None and each not in yielding)
        take.holds_another = not is_query and any(kept)
        try:
            for hold in later:
                hold.waits_against_order = not is_query
            while True:
                state = self._client().lock(take, timeout_s=timeout_s)
                holds_up = is_query and any(each.is_firm and each.is_wanted for each in mine)
                if yielding and not state.granted:
                    for hold in yielding:
                        hold.holder.ask_to_yield(hold, None)
                    yielding, take.wanted = [], Wanted.WAIT.value
                elif not state.waiting or holds_up or time.monotonic() >= deadline:
                    return state
        finally:
            for hold in later:
                hold.waits_against_order = False

    def begin_writing(self) -> bool:
        """Make a reader's hold a writer's. Return False if the watchdog has released it first."""
        if (hold := self.hold) is None or hold.reader_idle_s is None:
            return True
        with hold.deciding:
            if not hold.is_over:
                hold.reader_idle_s, hold.is_firm = None, True
            return not hold.is_over

    def must_yield(self) -> bool:
        """Return whether the transaction has the write lock and has been asked to give it up."""
        if (hold := self.hold) is None:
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
            with hold.deciding:  # A release by the watchdog must not end the next request.
                hold.is_over = True
            self._client().note(LockEvent(caller=hold.caller, event=hold.why_given_back))
        self._drop_hold()
        if self.token:
            self._client().unlock(self.token, keep_rows=True)

    def note(self, event: LockEvent.Event) -> None:
        """Have the raftnode count an event of the view, task or command that is running."""
        self._client().note(LockEvent(caller=callers.current(), event=event))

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
        watchdog.unwatch(hold)


def _milliseconds(seconds: float) -> int:
    return int(min(1000 * seconds, 2**32 - 1))
