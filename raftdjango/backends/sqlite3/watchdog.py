"""A background thread that makes idle or slow transactions yield a contended write lock.

The thread polls the raftnode to find out whether other transactions are waiting. These requests
also serve as a heartbeat, so a paused process loses the lock. Each database has its own thread,
because the raftnode may be slow to respond.

`lock_hold.py` and `transaction_state.py` describe what this thread may change, and when.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from django.db import OperationalError

from raftdjango.backends.node_client.event_loops import waits_for_blocked_loop
from raftdjango.formats.wire.application_pb2 import LockEvent, LockState

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.lock_hold import LockHold
    from raftdjango.backends.sqlite3.write_lock import WriteLock

logger = logging.getLogger("raftdjango.client")

CHECK_INTERVAL_S = 0.025
"""Interval between checks of the lock holders. Most transactions finish before the first check."""
PRECISION_S = 0.003
"""Minimum interval between checks, and the shortest pause that counts as being idle.

Django needs about a millisecond between two statements. A yield there would only cause a replay.
"""
IDLE_CHECKS_MAX = 2
"""Number of consecutive checks without a lock holder after which the thread sleeps."""
SLEEP_S_MAX = 5.0
"""Time without a lock holder after which the sleeping thread exits."""

# These collections are not protected by a lock, because a signal handler or a forked child could
# deadlock on it. The threads are keyed by database alias.
_watched_holds: set[LockHold] = set()
_thread_by_alias: dict[str, _Watchdog] = {}


def watch(hold: LockHold) -> None:
    """Start watching a transaction that has just acquired the write lock."""
    _watched_holds.add(hold)
    thread = _thread_by_alias.get(hold.alias)
    if thread is None or not thread.is_alive():
        _start(hold.alias)
    elif thread.is_asleep or hold.idle_limit_s < CHECK_INTERVAL_S:
        thread.wake()


def unwatch(hold: LockHold | None) -> None:
    """Stop watching a transaction that no longer holds the write lock."""
    _watched_holds.discard(hold)


def holds_for_thread(thread_id: int) -> list[LockHold]:
    """Return the write locks held by the given thread."""
    return [hold for hold in _watched_holds.copy() if hold.thread_id == thread_id]


def _start(alias: str) -> None:
    thread = _Watchdog(alias)
    _thread_by_alias[alias] = thread
    thread.start()


def _holds_for_alias(alias: str) -> list[LockHold]:
    return [hold for hold in _watched_holds.copy() if hold.alias == alias]


class _Watchdog(threading.Thread):
    """Checks the lock holders of one database, and exits when there have been none for a while."""

    def __init__(self, alias: str) -> None:
        super().__init__(name="raftdjango-watchdog", daemon=True)
        self._alias = alias
        self.is_asleep = False
        # Unlike setting an `Event`, releasing a lock cannot deadlock in a signal handler.
        self._alarm = threading.Lock()

    def wake(self) -> None:
        """Check the lock holders now, instead of at the end of the current interval."""
        with suppress(RuntimeError):  # The thread has already been woken.
            self._alarm.release()

    def run(self) -> None:
        alias = self._alias
        idle_checks = 0
        while idle_checks < IDLE_CHECKS_MAX or self._sleep_until_needed():
            delays_s = [_check_and_schedule(hold) for hold in _holds_for_alias(alias)]
            idle_checks = 0 if delays_s else idle_checks + 1
            self._alarm.acquire(timeout=min([CHECK_INTERVAL_S, *delays_s]))
        _thread_by_alias.pop(alias, None)
        # A transaction may have acquired the lock just before this thread unregistered.
        if _holds_for_alias(alias):
            _start(alias)

    def _sleep_until_needed(self) -> bool:
        # Set the flag first, so that a new holder is either seen here or wakes this thread.
        self.is_asleep = True
        is_needed = bool(_holds_for_alias(self._alias)) or self._alarm.acquire(timeout=SLEEP_S_MAX)
        self.is_asleep = False
        return is_needed


def _check_and_schedule(hold: LockHold) -> float:
    """Check a lock holder, and return the longest acceptable delay until its next check."""
    try:
        _check(hold, hold.holder)
        # Check again when the idle limit is reached. Beyond the limit, nobody was waiting for the
        # lock, so the delay doubles with each check.
        return max(abs(_idle_time_left_s(hold)), PRECISION_S)
    except Exception as error:
        unwatch(hold)
        # A ReferenceError only means that the transaction's thread has exited.
        if not isinstance(error, ReferenceError):
            logger.exception("Failed to make a transaction yield the write lock.")
        return CHECK_INTERVAL_S


def _idle_time_left_s(hold: LockHold) -> float:
    return max(hold.idle_limit_s, PRECISION_S) - hold.holder.idle_s()


def _check(hold: LockHold, holder: WriteLock) -> None:
    """Send a heartbeat for a lock holder, and ask the holder to yield if necessary."""
    held_s = time.monotonic() - hold.granted_at
    if held_s - hold.last_check_s < CHECK_INTERVAL_S and _idle_time_left_s(hold) > 0:
        return
    # If the request fails, assume that there are waiters, and a raftnode that needs the file.
    state = LockState(should_yield=True, blocks_applier=True)
    # Use a separate client, since a large proposal can block the transaction's client for seconds.
    with suppress(OperationalError), closing(holder.new_client()) as client:
        idle_s = holder.idle_s()
        if idle_s >= CHECK_INTERVAL_S:
            idle_ms = int(1000 * min(idle_s, held_s - hold.last_check_s))
            client.queue_lock_event(LockEvent(caller=hold.caller, idle_ms=idle_ms))
        hold.idle_sampler.sample(hold, client, idle_s)
        state = client.keep_alive(hold.token, waits_for_rows=hold.waits_for_rows)
        hold.record_heartbeat(is_granted=state.granted)
        if state.should_yield and hold.release_in_long_query(client):
            unwatch(hold)
            return
        if state.should_yield and hold.release_overdue_reader(client, idle_s):
            unwatch(hold)
            holder.ask_to_yield(hold, None if hold.reader_time_expired(time.monotonic()) else 0)
            return
    hold.record_check(held_s, has_waiters=state.should_yield)
    _enforce_limits(hold, holder, state, held_s)


def _enforce_limits(hold: LockHold, holder: WriteLock, state: LockState, held_s: float) -> None:
    """Ask the holder to yield immediately or once it is idle, depending on the lock's state."""
    may_deadlock = hold.may_deadlock(state)
    if hold.is_lost or (state.should_yield and (held_s >= hold.total_limit_s or may_deadlock)):
        holder.ask_to_yield(hold, None)
    elif state.should_yield:
        # The connection of a thread that has exited may not be freed for a long time.
        is_stuck = not hold.thread.is_alive() or waits_for_blocked_loop(hold.thread_id)
        idle_s = 0 if is_stuck else hold.limits.idle_s
        holder.ask_to_yield(hold, max(idle_s, PRECISION_S))
        if state.blocks_applier:
            holder.ask_to_release_file(hold)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watched_holds.clear)
