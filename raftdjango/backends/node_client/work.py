"""Decides how recent a proof of current data must be for the code that is running.

A request, a task or a message is a unit of *work*. It must see the writes that returned before it
began, so it needs one proof for each database. It can also cause a write on another machine, for
example by calling its own API. It therefore needs a new proof after it has been *blocked* for
longer than a wait takes, because no write can be committed elsewhere in less time.

raftdjango cannot know what prompts any other code to run a query, so each of its queries needs a
proof of its own.

The time between two statements counts as blocked unless the thread is known to have spent it on
this work's computation. A mistake in that direction only causes an unnecessary wait.

The state is in a context variable, so it follows the work into the threads and asyncio tasks that
asgiref starts for it. Each of them has its own pauses, which a busy sibling cannot hide.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from contextlib import contextmanager
from contextvars import ContextVar, Token
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.node_client.event_loops import in_event_loop

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.backends.node_client.early_proofs import EarlyProofs

BLOCKED_S_MIN = 0.001
"""No service can receive a call and commit a write in less time than this."""

_fastest_wait_s = math.inf
_blocked_s_max = BLOCKED_S_MIN
"""The longest time for which work can be blocked and keep its proofs."""


class Work:
    """One request, task, message or bulk command."""

    def __init__(
        self, *, is_unsafe_request: bool = False, early_proofs: EarlyProofs | None = None
    ) -> None:
        self.is_unsafe_request = is_unsafe_request
        """Whether this is a request whose method is not GET, HEAD or OPTIONS."""
        self.early_proofs = early_proofs
        self.has_ended = False
        """Once this is set, a background task that the work has started counts as other code."""
        self.began_at = time.monotonic()
        self._suspended_pause: _Pause | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Treat a block as the next part of this work."""
        previous = _pause.get()
        _pause.set(self._suspended_pause or _start_pause(self, self.began_at))
        try:
            yield
        finally:
            self._suspended_pause = _pause.get()
            _pause.set(previous)  # A token would be invalid in a test fixture's teardown.

    def end(self) -> None:
        """Record that the work is over, or that nothing will report its end."""
        self.has_ended = True
        self._suspended_pause = None
        self.drop_early_proofs()

    def drop_early_proofs(self) -> None:
        """Release the connections on which the work has asked for proofs in advance."""
        early_proofs, self.early_proofs = self.early_proofs, None
        if early_proofs is not None:
            early_proofs.finish()


class _Pause(NamedTuple):
    """The time since the caller's last statement, or since its work began."""

    work: Work
    moment: float
    """The monotonic time before which all writes that returned must be visible."""
    began_at: float
    thread_id: int
    thread_time_s: float
    context_token: Token[None]


_pause: ContextVar[_Pause | None] = ContextVar("raftdjango_work", default=None)
_context_marker: ContextVar[None] = ContextVar("raftdjango_context_marker")


@contextmanager
def recognized() -> Iterator[None]:
    """Treat a block as one task, message or command, which waits once for each database."""
    work = Work()
    try:
        with work.running():
            yield
    finally:
        work.end()


def current() -> Work | None:
    """Return the work that the caller belongs to, even if that work has ended."""
    pause = _pause.get()
    return None if pause is None else pause.work


def moment() -> float:
    """Return the monotonic time before which all returned writes must be visible to the caller."""
    pause = _pause.get()
    return time.monotonic() if pause is None or pause.work.has_ended else pause.moment


def wait_again() -> None:
    """Make the caller's next reads wait, because it has learned of a write that it cannot see."""
    if pause := _pause.get():
        _pause.set(pause._replace(moment=time.monotonic()))


# -- Pauses between statements --------------------------------------------------------------------


def before_statement() -> None:
    """Make the next reads wait again if the caller has been blocked since its last statement."""
    pause = _pause.get()
    if pause is None:
        return
    now = time.monotonic()
    paused_s = now - pause.began_at
    if paused_s > _blocked_s_max:
        was_blocked = paused_s - _computing_s(pause) > _blocked_s_max
        _pause.set(_start_pause(pause.work, now if was_blocked else pause.moment))


def after_statement() -> None:
    """Start measuring a pause."""
    if pause := _pause.get():
        _pause.set(_start_pause(pause.work, pause.moment))


@contextmanager
def waiting_for_lock() -> Iterator[None]:
    """Count a wait for a lock as being blocked, because the holder may write to any database."""
    began_at = time.monotonic()
    yield
    if time.monotonic() - began_at > 2 * _blocked_s_max:  # Even a free lock takes a round trip.
        wait_again()


def record_wait(duration_s: float, *, was_current: bool) -> None:
    """Learn how long a wait takes. `was_current` means that this machine had nothing to apply.

    A limit that is too high would cause stale reads. It is therefore never longer than the fastest
    wait. It grows only after a wait that did not involve the disk, and then at most doubles.
    """
    global _fastest_wait_s, _blocked_s_max
    _fastest_wait_s = min(_fastest_wait_s, duration_s)
    limit_s = 2 * _blocked_s_max if was_current else _blocked_s_max
    _blocked_s_max = max(BLOCKED_S_MIN, min(limit_s, _fastest_wait_s))


def _start_pause(work: Work, moment: float) -> _Pause:
    token = _context_marker.set(None)
    return _Pause(work, moment, time.monotonic(), threading.get_ident(), time.thread_time(), token)


def _computing_s(pause: _Pause) -> float:
    """Return the thread's CPU time during a pause, or 0 if other work may have used the thread."""
    if pause.thread_id != threading.get_ident() or in_event_loop() or _in_greenlet():
        return 0.0
    # A thread of `sync_to_async()` runs each call in a new context, and other coroutines' calls in
    # between. Only the context that has created a token accepts it.
    try:
        _context_marker.reset(pause.context_token)
    except (RuntimeError, ValueError):
        return 0.0
    return time.thread_time() - pause.thread_time_s


def _in_greenlet() -> bool:
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and greenlet.getcurrent().parent is not None


if hasattr(os, "register_at_fork"):
    # A child, such as a worker of a process pool, runs jobs whose beginnings are unknown.
    os.register_at_fork(after_in_child=lambda: _pause.set(None))
