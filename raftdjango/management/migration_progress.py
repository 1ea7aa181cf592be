"""Says what `migrate` is doing while one step takes long.

SQLite cannot tell how far a statement has come, so this shows the phase and the time. A terminal
gets one line that is rewritten, and a log file gets a line now and then.
"""

from __future__ import annotations

import shutil
import threading
import time
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any

from raftdjango.sql.tokenizer import TokenKind, tokenize

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.management.base import OutputWrapper

    from raftdjango.backends.sqlite3.replication import Replication

QUIET_S = 3.0
"""A step that ends within this time looks exactly as it does in Django."""
LOOK_S = 0.5
LOG_INTERVAL_S = 10.0
"""A log file gets a line for each new phase, and otherwise at this interval."""
WORDS_SHOWN = 4

WAITING = "waiting for the write lock"
RUNNING = "running on this machine"
APPLYING = "waiting for the nodes to apply it"


@contextmanager
def showing_progress(
    out: OutputWrapper, heading: str, describe: Callable[[], tuple[str, str]], *, is_written: bool
) -> Iterator[None]:
    """Show the time since the block began, with the phase and the detail that `describe` returns.

    `is_written` says that `heading` stands on the current line. It does again after the block.
    """
    ended, began = threading.Event(), time.monotonic()

    def rewrite_line() -> None:
        shown = ""
        while not ended.is_set():
            text = f"{heading} {status(*describe())}"[: shutil.get_terminal_size().columns - 1]
            write(f"\r{text.ljust(len(shown))}")
            shown = text
            ended.wait(LOOK_S)
        write(f"\r{' ' * len(shown)}\r{heading if is_written else ''}")

    def add_lines() -> None:
        write("\n" if is_written else f"{heading}\n")
        shown, shown_at = None, 0.0
        while not ended.is_set():
            phase, detail = describe()
            waited_s = time.monotonic() - shown_at
            if waited_s >= (LOG_INTERVAL_S if phase == shown else QUIET_S) or shown is None:
                write(f"    {status(phase, detail)}\n")
                shown, shown_at = phase, time.monotonic()
            ended.wait(LOOK_S)
        write(heading if is_written else "")

    def status(*parts: str) -> str:
        return ": ".join([f"{time.monotonic() - began:.0f} s", *filter(None, parts)])

    def write(text: str) -> None:
        out.write(text, ending="")
        out.flush()

    def show() -> None:
        if not ended.wait(QUIET_S):
            (rewrite_line if out.isatty() else add_lines)()

    thread = threading.Thread(target=show, name="raftdjango-migration-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


class Activity:
    """Follows a migrating connection as one of Django's execute wrappers."""

    def __init__(self, replication: Replication) -> None:
        self._replication = replication
        self._sql = ""

    def __call__(self, execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
        self._sql = sql
        try:
            return execute(sql, *arguments)
        finally:
            self._sql = ""

    def describe(self) -> tuple[str, str]:
        """Return the phase, and the beginning of the running statement. Any thread may ask."""
        replication = self._replication
        if replication.proposer.is_proposing:
            return APPLYING, ""
        if self._sql and not replication.has_write_lock and replication.transaction.is_open:
            return WAITING, ""
        return RUNNING, _beginning(self._sql)


def _beginning(sql: str) -> str:
    """Return a statement's words up to its first quoted name. Values are never among them."""
    words = []
    for token in islice(tokenize(sql), WORDS_SHOWN):
        if token.is_identifier:
            words.append(token.text)
        if token.kind is not TokenKind.WORD:
            break
    return " ".join(words)
