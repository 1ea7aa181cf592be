"""Keeps the output of other code out of a command's standard output.

The file descriptor itself is redirected, so this also covers logging handlers that already have
`sys.stdout`, C libraries and child processes.
"""

from __future__ import annotations

import os
import sys
from typing import TextIO

STDOUT = 1
STDERR = 2

_reserved: list[TextIO] = []
"""The real standard output, while it is reserved."""


def command_output() -> TextIO:
    """Return the stream to which a command writes its result."""
    return _reserved[0] if _reserved else sys.stdout


def reserve_output() -> None:
    """Send everything to standard error that is not written to `command_output()`.

    That includes earlier output which is still in the buffer of `sys.stdout`.
    """
    if sys.__stdout__ is None or sys.__stderr__ is None:
        return  # The process was started without these streams.
    encoding, errors = sys.__stdout__.encoding, sys.__stdout__.errors
    _reserved.append(os.fdopen(os.dup(STDOUT), "w", encoding=encoding, errors=errors))
    os.dup2(STDERR, STDOUT)


def release_output() -> None:
    """Undo `reserve_output()`."""
    if _reserved:
        sys.stdout.flush()
        with _reserved.pop() as stream:
            os.dup2(stream.fileno(), STDOUT)
