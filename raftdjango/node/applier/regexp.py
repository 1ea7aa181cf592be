"""Evaluates the SQL `REGEXP` operator as Django does, but without freezing the raftnode.

Python's `re` module holds the GIL during a search, and a search can take exponential time. The
raftnode would be unresponsive for that whole time, so potentially slow searches run in a child
process.
"""

from __future__ import annotations

import atexit
import marshal
import re
import subprocess
import sys
import threading
from contextlib import suppress
from functools import lru_cache

from raftdjango.utils.forks import PerProcess

STEPS_MAX = 10**8
"""Maximum number of steps for an in-process search. Such a search takes under a second."""
_REPEATED_GROUP = re.compile(r"\)\s*[*+?{#]")
_CHILD_SOURCE = """
import marshal, os, re, signal, sys
parent = os.getppid()
signal.signal(signal.SIGINT, signal.SIG_IGN)
signal.signal(signal.SIGALRM, lambda *_: os.getppid() == parent or os._exit(0))
signal.setitimer(signal.ITIMER_REAL, 1, 1)
while size := sys.stdin.buffer.read(8):
    pattern, text = marshal.loads(sys.stdin.buffer.read(int.from_bytes(size, "big")))
    os.write(1, b"1" if re.search(pattern, text) else b"0")
"""
"""The source code of the child process.

A timer makes the child exit if the raftnode has exited, even in the middle of a search.
"""


def regexp(pattern: str | None, text: object) -> bool | None:
    """Return whether the pattern matches anywhere in the text, or None if either is NULL."""
    if pattern is None or text is None:
        return None
    compiled = re.compile(pattern)
    text = str(text)
    if len(text) >= _safe_text_length(pattern):
        is_match = _search_process.get().search(pattern, text)
        if is_match is not None:
            return is_match
    return compiled.search(text) is not None


@lru_cache(maxsize=256)
def _safe_text_length(pattern: str) -> float:
    """Return a text length below which a search is guaranteed to take under `STEPS_MAX` steps."""
    if _REPEATED_GROUP.search(pattern):
        return 0
    # The choice of starting position and each quantifier multiply the number of attempts by at most
    # the length of the text, and each alternative doubles it. A single attempt reads the text and
    # the pattern once.
    steps = STEPS_MAX / 2 ** min(pattern.count("|"), 64) / (len(pattern) + 1)
    quantifier_count = sum(map(pattern.count, "*+?{"))
    return float(steps ** (1 / (2 + quantifier_count)))


class _SearchProcess:
    """The child process that runs slow searches. It is started on first use."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def search(self, pattern: str, text: str) -> bool | None:
        """Return whether the pattern matches, or None if the child process failed.

        A failure must not affect an apply result, so the caller then searches in-process.
        """
        request = marshal.dumps((pattern, text))
        with self._lock:
            with suppress(OSError):
                process = self._process
                if process is None:
                    process = subprocess.Popen(  # noqa: S603
                        [sys.executable, "-I", "-S", "-c", _CHILD_SOURCE],
                        stdin=subprocess.PIPE,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.DEVNULL,
                    )
                    self._process = process
                assert process.stdin is not None
                assert process.stdout is not None
                process.stdin.write(len(request).to_bytes(8, "big") + request)
                process.stdin.flush()
                if response := process.stdout.read(1):
                    return response == b"1"
            self.stop()
            return None

    def stop(self) -> None:
        """Kill the child process, if it is running."""
        if (process := self._process) is not None:
            self._process = None
            process.kill()
            with suppress(OSError), process:
                pass  # Exiting the block closes the pipes and waits for the process.


# If a forked process shared the pipes with its parent, the two would read each other's responses.
_search_process = PerProcess(_SearchProcess)
atexit.register(lambda: _search_process.get().stop())
