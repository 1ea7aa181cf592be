"""Evaluates SQL's `REGEXP` as Django does, but without freezing the raftnode.

Python's `re` lets no other thread run while it searches, and a search can take exponential time. A
raftnode would answer nobody meanwhile. So a child process runs each search that may take long.
"""

from __future__ import annotations

import atexit
import marshal
import os
import re
import subprocess
import sys
import threading
from contextlib import suppress
from functools import lru_cache

STEPS_MAX = 10**8
"""The most steps that a search in this process may need. They take a fraction of a second."""
_REPEATED_GROUP = re.compile(r"\)\s*[*+?{#]")
_CHILD = """
import marshal, os, re, signal, sys
parent = os.getppid()
signal.signal(signal.SIGINT, signal.SIG_IGN)
signal.signal(signal.SIGALRM, lambda *_: os.getppid() == parent or os._exit(0))
signal.setitimer(signal.ITIMER_REAL, 1, 1)
while size := sys.stdin.buffer.read(8):
    pattern, text = marshal.loads(sys.stdin.buffer.read(int.from_bytes(size, "big")))
    os.write(1, b"1" if re.search(pattern, text) else b"0")
"""
"""The child's program. Its timer ends it in the middle of a search if the raftnode has ended."""


def regexp(pattern: str | None, text: object) -> bool | None:
    """Return whether the text contains the pattern, or None if either is NULL."""
    if pattern is None or text is None:
        return None
    compiled, text = re.compile(pattern), str(text)
    if len(text) >= _quick_length(pattern) and (found := _child.search(pattern, text)) is not None:
        return found
    return compiled.search(text) is not None


@lru_cache(maxsize=256)
def _quick_length(pattern: str) -> float:
    """Return a length of texts below which a search certainly takes fewer than `STEPS_MAX` steps."""
    if _REPEATED_GROUP.search(pattern):
        return 0
    # The start of the match and each quantifier multiply the attempts by the text's length at most,
    # and each alternative by two. One attempt reads the text and the pattern once.
    steps = STEPS_MAX / 2 ** min(pattern.count("|"), 64) / (len(pattern) + 1)
    return float(steps ** (1 / (2 + sum(map(pattern.count, "*+?{")))))


class _Child:
    """The child process, which starts when it is first needed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._owner = os.getpid()

    def search(self, pattern: str, text: str) -> bool | None:
        """Return the result, or None if the child has failed, which must not change a verdict."""
        request = marshal.dumps((pattern, text))
        with self._lock:
            self._forget_inherited()
            with suppress(OSError):
                process = self._process = self._process or subprocess.Popen(  # noqa: S603
                    [sys.executable, "-I", "-S", "-c", _CHILD],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.DEVNULL,
                )
                assert process.stdin is not None
                assert process.stdout is not None
                process.stdin.write(len(request).to_bytes(8, "big") + request)
                process.stdin.flush()
                if answer := process.stdout.read(1):
                    return answer == b"1"
            self.end()
            return None

    def end(self) -> None:
        """End the child, if there is one."""
        self._forget_inherited()
        if (process := self._process) is not None:
            self._process = None
            process.kill()
            with suppress(OSError), process:
                pass  # Leaving the block closes the pipes, and waits.

    def _forget_inherited(self) -> None:
        # Forked processes that shared the pipes would read each other's answers.
        if self._owner != os.getpid():
            self._process, self._owner = None, os.getpid()


_child = _Child()
atexit.register(_child.end)
