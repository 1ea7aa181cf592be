"""Show what `migrate` is doing during a long-running step.

SQLite does not report how much of a statement is complete, so only the current phase and the
elapsed time are shown. On a terminal, a single line is updated in place. If the output is
redirected, a new line is written periodically.
"""

from __future__ import annotations

import shutil
import threading
import time
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any

from raftdjango.formats.sql.tokenizer import TokenKind, tokenize

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.management.base import OutputWrapper

    from raftdjango.backends.sqlite3.replication import Replication

DISPLAY_DELAY_S = 3.0
"""Delay before progress is shown. Steps that finish sooner produce only Django's usual output."""
REFRESH_INTERVAL_S = 0.5
LOG_INTERVAL_S = 10.0
"""Interval between progress lines in redirected output while the phase stays the same."""
STATEMENT_WORDS_MAX = 4

PHASE_WAITING = "waiting for the write lock"
PHASE_RUNNING = "running on this machine"
PHASE_APPLYING = "waiting for the nodes to apply it"


@contextmanager
def show_progress(
    out: OutputWrapper,
    heading: str,
    describe: Callable[[], tuple[str, str]],
    *,
    is_heading_written: bool,
) -> Iterator[None]:
    """Show the elapsed time, along with the phase and detail returned by `describe`.

    Pass `is_heading_written=True` if `heading` has already been written to the current line. The
    heading is then restored when the block exits, so that Django can append "OK".
    """
    display = _ProgressDisplay(out, heading, describe, is_heading_written=is_heading_written)
    thread = threading.Thread(target=display.run, name="raftdjango-migration-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        display.finished.set()
        thread.join()


class _ProgressDisplay:
    """Writes the progress of one step until `finished` is set."""

    def __init__(
        self,
        out: OutputWrapper,
        heading: str,
        describe: Callable[[], tuple[str, str]],
        *,
        is_heading_written: bool,
    ) -> None:
        self.finished = threading.Event()
        self._out = out
        self._heading = heading
        self._describe = describe
        self._is_heading_written = is_heading_written
        self._started_at = time.monotonic()

    def run(self) -> None:
        if self.finished.wait(DISPLAY_DELAY_S):
            return
        if self._out.isatty():
            self._update_in_place()
        else:
            self._append_lines()

    def _update_in_place(self) -> None:
        previous_text = ""
        while not self.finished.is_set():
            text = f"{self._heading} {self._format_status(*self._describe())}"
            text = text[: shutil.get_terminal_size().columns - 1]
            self._write(f"\r{text.ljust(len(previous_text))}")
            previous_text = text
            self.finished.wait(REFRESH_INTERVAL_S)
        restored_text = self._heading if self._is_heading_written else ""
        self._write(f"\r{' ' * len(previous_text)}\r{restored_text}")

    def _append_lines(self) -> None:
        self._write("\n" if self._is_heading_written else f"{self._heading}\n")
        last_phase = None
        last_written_at = 0.0
        while not self.finished.is_set():
            phase, detail = self._describe()
            interval_s = LOG_INTERVAL_S if phase == last_phase else DISPLAY_DELAY_S
            if last_phase is None or time.monotonic() - last_written_at >= interval_s:
                self._write(f"    {self._format_status(phase, detail)}\n")
                last_phase = phase
                last_written_at = time.monotonic()
            self.finished.wait(REFRESH_INTERVAL_S)
        self._write(self._heading if self._is_heading_written else "")

    def _format_status(self, phase: str, detail: str) -> str:
        parts = (f"{time.monotonic() - self._started_at:.0f} s", phase, detail)
        return ": ".join(part for part in parts if part)

    def _write(self, text: str) -> None:
        self._out.write(text, ending="")
        self._out.flush()


class StatementTracker:
    """A Django execute wrapper that tracks the statement that a migration is currently running."""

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
        """Return the phase and the first words of the current statement. This is thread-safe."""
        replication = self._replication
        if replication.proposer.is_proposing:
            return PHASE_APPLYING, ""
        if self._sql and not replication.has_write_lock and replication.transaction.is_open:
            return PHASE_WAITING, ""
        return PHASE_RUNNING, _statement_prefix(self._sql)


def _statement_prefix(sql: str) -> str:
    """Return the first words of a statement, up to the first quoted name and without any values."""
    words = []
    for token in islice(tokenize(sql), STATEMENT_WORDS_MAX):
        if token.is_identifier:
            words.append(token.text)
        if token.kind is not TokenKind.WORD:
            break
    return " ".join(words)
