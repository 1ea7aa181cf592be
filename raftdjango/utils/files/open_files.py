"""Raises the process's limit on open files.

Each connection to a replicated database needs several file descriptors, and under ASGI each request
has its own connections. The usual soft limit of 1,024 is exhausted by about a hundred requests.

That limit is so low because `select()` cannot watch a descriptor above 1,023. Raising it breaks no
caller of `select()` that would have worked: the system allocates the lowest free descriptor, so a
process gets a higher one only where it would otherwise have failed to open the file.
"""

from __future__ import annotations

from contextlib import suppress

from raftdjango.utils.files.unix import IS_UNIX

if IS_UNIX:  # Windows has no `resource` module.
    import resource

OPEN_FILES_TARGET = 65_536
"""Child processes inherit the limit, and some programs close every possible descriptor when they
start. That would take minutes with a hard limit of a billion, which some containers have.
"""
MACOS_OPEN_FILES_MAX = 10_240
"""The limit that every version of macOS accepts, although it reports an unlimited hard limit."""


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files toward the hard limit. Never lower it."""
    if not IS_UNIX:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (OPEN_FILES_TARGET, MACOS_OPEN_FILES_MAX):
        target = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
        if soft == resource.RLIM_INFINITY or soft >= target:
            return
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            return
