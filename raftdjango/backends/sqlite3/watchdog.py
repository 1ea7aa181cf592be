"""A thread that has an idle or slow holder of the write lock yield when others wait.

The thread keeps asking the raftnode whether others wait. That also shows that this process is
alive, so a stopped process loses the lock. Each database has its own thread, since an answer may
take long.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from django.db import OperationalError

from raftdjango.wire.application_pb2 import LockEvent, LockState

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.write_lock import LockHold, WriteLock
    from raftdjango.client import NodeClient

logger = logging.getLogger("raftdjango.client")

LOOK_S = 0.025
"""The thread checks its holders at this interval. Most transactions end before the first check."""
IDLE_LOOKS = 200
"""The thread ends after so many checks without a holder."""

_watched: set[LockHold] = set()
_threads: dict[str, threading.Thread] = {}
"""By alias. Neither has a lock, for which a signal handler or a forked child could wait for ever."""


def watch(hold: LockHold) -> None:
    """Watch a transaction that has just got the write lock."""
    _watched.add(hold)
    if (thread := _threads.get(hold.alias)) is None or not thread.is_alive():
        _start(hold.alias)


def unwatch(hold: LockHold | None) -> None:
    """Stop watching a transaction that no longer has the lock."""
    _watched.discard(hold)


def held_by(thread: int) -> list[LockHold]:
    """Return the write locks that a thread has."""
    return [hold for hold in _watched.copy() if hold.thread == thread]


def _start(alias: str) -> None:
    thread = threading.Thread(target=_run, args=(alias,), name="raftdjango-watchdog", daemon=True)
    _threads[alias] = thread
    thread.start()


def _holds(alias: str) -> list[LockHold]:
    return [hold for hold in _watched.copy() if hold.alias == alias]


def _run(alias: str) -> None:
    idle_looks = 0
    while idle_looks < IDLE_LOOKS:
        time.sleep(LOOK_S)
        idle_looks += 1
        for hold in _holds(alias):
            idle_looks = 0
            try:
                _look(hold, hold.holder)
            except Exception as error:
                unwatch(hold)
                # That only means that its thread has ended.
                if not isinstance(error, ReferenceError):
                    logger.exception("A transaction could not be made to yield the write lock.")
    _threads.pop(alias, None)
    if _holds(alias):  # A holder has come while this thread was still listed.
        _start(alias)


def _look(hold: LockHold, holder: WriteLock) -> None:
    held_s = time.monotonic() - hold.since
    if held_s < LOOK_S:
        return
    # The transaction's own client may be busy for seconds with a large proposal.
    state = LockState(wanted=True)
    with suppress(OperationalError), closing(holder.new_client()) as client:
        if (idle_s := holder.idle_s()) >= LOOK_S:
            idle_ms = int(1000 * min(idle_s, held_s - hold.watched_s))
            client.note(LockEvent(caller=hold.caller, idle_ms=idle_ms))
        state = client.keep(hold.token)
        hold.is_lost = not state.granted
        if state.wanted and _release_reader(hold, client, idle_s):
            unwatch(hold)
            holder.ask_to_yield(hold, None if hold.has_read_enough(time.monotonic()) else 0)
            return
    hold.watched_s, hold.is_wanted = held_s, state.wanted
    is_deadlock = hold.waits_against_order and state.waiter_holds_another
    if hold.is_lost or (state.wanted and (held_s >= hold.limit_s or is_deadlock)):
        holder.ask_to_yield(hold, None)
    elif state.wanted:
        holder.ask_to_yield(hold, hold.idle_s)


def _release_reader(hold: LockHold, client: NodeClient, idle_s: float) -> bool:
    """Release the lock of a reader whose time is up. Its own thread may be in a long query."""
    with hold.deciding:
        if hold.is_over or hold.reader_idle_s is None:
            return False
        if idle_s >= hold.reader_idle_s or hold.has_read_enough(time.monotonic()):
            hold.is_over = True
            client.unlock(hold.token, keep_rows=True)
        return hold.is_over


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watched.clear)
