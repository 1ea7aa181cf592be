"""Prevents unrelated code from writing to a management command's standard output.

The redirection is done at the file descriptor level, so it also applies to C libraries, child
processes, and logging handlers that already hold a reference to `sys.stdout`.
"""

from __future__ import annotations

import io
import os
import sys
from typing import TextIO

STDOUT = 1
STDERR = 2

_reserved_streams: list[TextIO] = []
"""Holds the original standard output stream while the redirection is active."""


def command_output() -> TextIO:
    """Return the stream to which a command writes its result."""
    return _reserved_streams[0] if _reserved_streams else sys.stdout


def flush_each_line() -> None:
    """Pass the command's output on without delay, as `logs --follow | grep` and CI need."""
    output = command_output()
    if isinstance(output, io.TextIOWrapper):
        output.reconfigure(line_buffering=True)


def reserve_output() -> None:
    """Redirect standard output to standard error, except for writes to `command_output()`.

    Any output that is still buffered in `sys.stdout` is redirected too.
    """
    if sys.__stdout__ is None or sys.__stderr__ is None:
        return  # The process was started without standard output or standard error.
    encoding = sys.__stdout__.encoding
    errors = sys.__stdout__.errors
    _reserved_streams.append(os.fdopen(os.dup(STDOUT), "w", encoding=encoding, errors=errors))
    os.dup2(STDERR, STDOUT)


def release_output() -> None:
    """Undo `reserve_output()`."""
    if _reserved_streams:
        sys.stdout.flush()
        with _reserved_streams.pop() as stream:
            os.dup2(stream.fileno(), STDOUT)
