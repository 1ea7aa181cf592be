"""Reads the stack of another thread or greenlet."""

from __future__ import annotations

import gc
import sys
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.utils.forks import fork_barrier

if TYPE_CHECKING:
    from types import FrameType

# A child that was forked while garbage collection is paused would never resume it.
_gc_pause = fork_barrier()


class Frame(NamedTuple):
    """A position in the code. Unlike a frame object, it keeps no local variables alive."""

    module: str
    path: str
    line_number: int
    function: str


def current_greenlet() -> weakref.ref[Any] | None:
    """Return a weak reference to the running greenlet, if the process uses greenlets."""
    getcurrent = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    return None if getcurrent is None else weakref.ref(getcurrent())


def read_stack(thread_id: int, greenlet: weakref.ref[Any] | None) -> list[Frame]:
    """Return a stack with its innermost frame first, or an empty list if it is unavailable."""
    if not _gc_pause.acquire(blocking=False):
        return []
    # Python 3.11 can deadlock if a garbage collection starts inside `sys._current_frames()`. See
    # https://github.com/python/cpython/issues/106883.
    must_pause_gc = sys.version_info < (3, 12) and gc.isenabled()
    try:
        if must_pause_gc:
            gc.disable()
        return _copy_frames(_innermost_frame(thread_id, greenlet))
    finally:
        if must_pause_gc:
            gc.enable()
        _gc_pause.release()


def _innermost_frame(thread_id: int, greenlet: weakref.ref[Any] | None) -> FrameType | None:
    # Only a suspended greenlet has a `gr_frame`. Its thread is running unrelated code meanwhile.
    suspended_frame = getattr(greenlet(), "gr_frame", None) if greenlet else None
    return suspended_frame or sys._current_frames().get(thread_id)


def _copy_frames(frame: FrameType | None) -> list[Frame]:
    frames = []
    while frame is not None:
        code = frame.f_code
        module = str(frame.f_globals.get("__name__"))
        line_number = frame.f_lineno or code.co_firstlineno
        frames.append(Frame(module, code.co_filename, line_number, code.co_name))
        frame = frame.f_back
    return frames
