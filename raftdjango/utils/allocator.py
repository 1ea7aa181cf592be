"""Makes glibc's allocator return freed memory to the operating system.

By default, glibc gives threads separate heaps (*arenas*), up to eight per core. Once a large buffer
has been freed, each arena keeps up to 64 MiB at its end, as well as all gaps between live blocks.
Uploads and archive segments pass through many threads, so a raftnode would grow for hours until
every arena had reached its own peak. A web server would do the same from one rush to the next.

These functions do nothing with other C libraries.
"""

from __future__ import annotations

import atexit
import gc
import os
import time
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ctypes import CDLL

M_ARENA_MAX = -8
"""The number of this `mallopt()` parameter in glibc's `malloc.h`."""
RELEASE_INTERVAL_S = 10.0


def use_one_arena() -> None:
    """Make threads that start later share a heap. The GIL serializes most allocations anyway."""
    if (glibc := _load_glibc()) and "MALLOC_ARENA_MAX" not in os.environ:
        glibc.mallopt(M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Return the heap's unused pages to the operating system."""
    if glibc := _load_glibc():
        glibc.malloc_trim(0)


def freeze_heap() -> None:
    """Free the garbage from loading the project, and exempt all other objects from collection.

    A collection writes to every object that it examines. After a fork, that would copy the pages
    that the parent and its children share.
    """
    gc.collect()
    gc.freeze()
    release_free_memory()


def skip_final_collection() -> None:
    """Omit the garbage collection at exit, which takes a quarter of a short command's CPU time.

    A file that only garbage refers to is then not flushed, so don't use this in a process in which
    the project may write files.
    """
    atexit.register(gc.freeze)


class PeriodicRelease:
    """Releases memory from a server's main loop, however often that loop runs."""

    def __init__(self) -> None:
        self._released_at = time.monotonic()

    def release_if_due(self) -> None:
        """Call `release_free_memory()` if `RELEASE_INTERVAL_S` has passed since the last call."""
        if time.monotonic() - self._released_at >= RELEASE_INTERVAL_S:
            release_free_memory()
            self._released_at = time.monotonic()


@cache
def _load_glibc() -> CDLL | None:
    try:
        import ctypes  # Python can be built without this module.

        library = ctypes.CDLL(None)
    except (ImportError, OSError):
        return None
    return library if hasattr(library, "gnu_get_libc_version") else None
