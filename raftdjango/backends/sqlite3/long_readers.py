"""Lets this process's long readers drain while the raftnode waits to empty SQLite's log.

The raftnode can hold back writes only for a moment (see `node/database/reader_drain.py`), which is
not enough if long readers always overlap. While it requests a drain, they therefore help:

* A reader that can do without its snapshot releases it. That applies to an iterator, and to a
  transaction that has called `yield_lock()`. A background thread does this, because the reader's
  own thread may be busy with a job for minutes.
* Any other reader keeps its snapshot, because it must not fail. If its view or task has recently
  been a slow reader, its next transaction waits before it begins. One view may serve all pages of a
  site, so a view counts as slow only while none of its transactions is quick.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftdjango.backends.node_client import callers
from raftdjango.backends.sqlite3 import watchdog
from raftdjango.conf import get_settings, group_of
from raftdjango.formats.data_dir.drain_request import drain_request_age_s
from raftdjango.utils.forks import fork_barrier

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

logger = logging.getLogger("raftdjango.client")

POLL_INTERVAL_S = 0.05
IDLE_POLLS_MAX = 20
"""Number of consecutive polls without a reader after which the thread exits."""
SLOW_READER_S = 0.5
"""The raftnode's hold may not outlast snapshots that are open for longer than this."""
SLOW_READER_LIFETIME_S = 600.0
"""How long one slow transaction marks its caller as a slow reader."""
HOLD_MARGIN_S = 3.0
"""Time that the raftnode needs to empty the log after the last slow reader has ended."""

releasing = fork_barrier()
"""Held during each step of a release, so that a child never inherits a locked connection."""


class Releasable(Protocol):
    """A reader that may be able to continue without its snapshot."""

    def release_snapshot(self) -> None:
        """Release the snapshot if that is possible now. The background thread calls this."""


class _Watch(NamedTuple):
    group_dir: Path
    is_due: Callable[[], bool]


class _Caller(NamedTuple):
    alias: str
    name: str
    thread_id: int
    """Distinguishes the threads of a program that is not running a view, a task or a command."""


class _SlowRead(NamedTuple):
    duration_s: float
    expires_at: float
    is_habit: bool
    """Whether the caller's next transaction is expected to be slow too."""


# As in `watchdog.py`, no lock protects these collections, because a signal handler or a forked
# child could deadlock on it.
_watch_by_reader: dict[weakref.ref[Releasable], _Watch] = {}
_slow_read_by_caller: dict[_Caller, _SlowRead] = {}
_thread: threading.Thread | None = None


def _group_dir(alias: str) -> Path:
    return get_settings().group_dir(group_of(alias))


# -- Releasing snapshots --------------------------------------------------------------------------


def watch(reader: Releasable, alias: str, is_due: Callable[[], bool] = bool) -> None:
    """Ask a reader to release its snapshot during a drain, and whenever `is_due()` is true."""
    reference = weakref.ref(reader)
    if reference not in _watch_by_reader:
        _watch_by_reader[reference] = _Watch(_group_dir(alias), is_due)
        thread = _thread
        if thread is None or not thread.is_alive():
            _start_thread()


def unwatch(reader: Releasable) -> None:
    """Forget a reader that has ended."""
    if _watch_by_reader:
        _watch_by_reader.pop(weakref.ref(reader), None)


def _start_thread() -> None:
    global _thread
    thread = threading.Thread(target=_run, name="raftdjango-readers", daemon=True)
    _thread = thread
    thread.start()


def _run() -> None:
    global _thread
    # A project's tests may replace `time.sleep()`, so wait for an event that is never set.
    timer = threading.Event()
    idle_polls = 0
    while idle_polls < IDLE_POLLS_MAX:
        timer.wait(POLL_INTERVAL_S)
        idle_polls = 0 if _watch_by_reader else idle_polls + 1
        for reference, (group_dir, is_due) in _watch_by_reader.copy().items():
            _poll(reference, is_due=is_due() or drain_request_age_s(group_dir) is not None)
    _thread = None
    if _watch_by_reader:  # A reader may have begun just before this thread unregistered.
        _start_thread()


def _poll(reference: weakref.ref[Releasable], *, is_due: bool) -> None:
    if reference() is None:
        _watch_by_reader.pop(reference, None)
    elif is_due and (reader := reference()) is not None:
        try:
            reader.release_snapshot()
        except Exception:
            _watch_by_reader.pop(reference, None)
            logger.exception("Failed to release a reader's snapshot.")


# -- Delaying slow readers ------------------------------------------------------------------------


def record_reader(alias: str, duration_s: float) -> None:
    """Record for how long the current view, task or thread has kept a snapshot."""
    if duration_s > SLOW_READER_S:
        _record_slow_read(_current_caller(alias), duration_s)
    elif _slow_read_by_caller and callers.is_request():
        _slow_read_by_caller.pop(_current_caller(alias), None)


def _record_slow_read(caller: _Caller, duration_s: float) -> None:
    now = time.monotonic()
    for other, read in _slow_read_by_caller.copy().items():
        if now >= read.expires_at:
            _slow_read_by_caller.pop(other, None)
    expires_at = now + SLOW_READER_LIFETIME_S
    earlier = _slow_read_by_caller.get(caller)
    if earlier is None:
        _slow_read_by_caller[caller] = _SlowRead(duration_s, expires_at, not callers.is_request())
    elif duration_s >= earlier.duration_s / 2:
        longest_s = max(duration_s, earlier.duration_s)
        _slow_read_by_caller[caller] = _SlowRead(longest_s, expires_at, is_habit=True)
    elif not earlier.is_habit:
        _slow_read_by_caller[caller] = _SlowRead(duration_s, expires_at, is_habit=True)


def wait_for_drain(alias: str) -> None:
    """Delay the transaction of a slow reader until the raftnode has emptied SQLite's log.

    The wait lasts about as long as the caller's own transactions, at most. It is skipped once the
    raftnode has waited longer than that for a single reader, which may never end.
    """
    if not _slow_read_by_caller:
        return
    read = _slow_read_by_caller.get(_current_caller(alias))
    now = time.monotonic()
    if read is None or not read.is_habit or now >= read.expires_at:
        return
    if watchdog.holds_for_thread(threading.get_ident()):
        return
    limit_s = read.duration_s + HOLD_MARGIN_S
    group_dir = _group_dir(alias)
    while (age_s := drain_request_age_s(group_dir)) is not None:
        if max(age_s, time.monotonic() - now) >= limit_s:
            return
        time.sleep(POLL_INTERVAL_S)


def _current_caller(alias: str) -> _Caller:
    name = callers.current()
    return _Caller(alias, name, threading.get_ident() if name == callers.unnamed() else 0)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watch_by_reader.clear)
