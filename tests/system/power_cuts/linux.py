"""The Linux system calls that these tests need and some builds of Python do not provide."""

from __future__ import annotations

import ctypes
import os
from functools import cache
from pathlib import Path

CLONE_NEWNS = 0x20000
MFD_CLOEXEC = 0x1
MS_BIND = 0x1000
MS_REC = 0x4000
MS_SLAVE = 0x80000
MS_SHARED = 0x100000

_libc = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: object) -> int:
    """Call a function of the C library, and raise `OSError` if it fails."""
    converted = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    result = getattr(_libc, function)(*converted)
    if result == -1:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}{arguments} failed: {os.strerror(number)}")
    return result


def mount(
    source: Path | str, target: Path | str, *, kind: str = "", flags: int = 0, options: str = ""
) -> None:
    call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode())


def unshare_mounts() -> None:
    """Move this thread to a new mount namespace whose mounts don't propagate to its parent."""
    call("unshare", CLONE_NEWNS)
    mount("none", "/", flags=MS_REC | MS_SLAVE)


@cache
def isolate_test_process() -> None:
    """Hide the mounts that this process makes from the rest of the computer.

    The kernel removes the mounts when the last process that sees them has exited, so a test run
    leaves nothing mounted even if it is killed. Only threads that start later see the mounts.
    """
    unshare_mounts()
    # Unmounting a disk must also unmount it in the machines' namespaces, which derive from this one.
    mount("none", "/", flags=MS_REC | MS_SHARED)
