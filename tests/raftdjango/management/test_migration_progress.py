"""`migrate` shows a long step on one line of a terminal, and line by line in a log file."""

from __future__ import annotations

import io
import re
from types import SimpleNamespace

import pytest
from django.core.management.base import OutputWrapper

from raftdjango.management import migration_progress
from raftdjango.management.migration_progress import StatementTracker, show_progress
from tests.support.waiting import wait_until

HEADING = "  Applying shop.0002..."


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def show(output: io.StringIO, *phases: tuple[str, str]) -> str:
    now = [phases[0]]
    output.write(HEADING)
    with show_progress(OutputWrapper(output), HEADING, lambda: now[0], is_heading_written=True):
        for now[0] in phases:
            wait_until(lambda: now[0][0] in output.getvalue(), "the phase")
    return output.getvalue() + " OK"


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in (
        ("DISPLAY_DELAY_S", 0),
        ("REFRESH_INTERVAL_S", 0.001),
        ("LOG_INTERVAL_S", 3600),
    ):
        monkeypatch.setattr(migration_progress, name, seconds)


def test_a_short_step_shows_nothing(monkeypatch):
    monkeypatch.setattr(migration_progress, "DISPLAY_DELAY_S", 3600)
    assert show(Terminal(), ("", "")) == f"{HEADING} OK"


def test_a_log_file_gets_a_line_for_each_phase(at_once):
    shown = show(io.StringIO(), ("running", "DROP TABLE"), ("applying", ""))
    lines = [HEADING, "    N s: running: DROP TABLE", "    N s: applying", f"{HEADING} OK"]
    assert re.sub(r"\d+ s", "N s", shown).splitlines() == lines


def test_a_terminal_gets_one_line_that_fits_and_is_cleared(at_once, monkeypatch):
    monkeypatch.setenv("COLUMNS", "50")
    *rewritten, blank, last = show(Terminal(), ("running", "x" * 99), ("applying", "")).split("\r")
    assert max(map(len, rewritten)) == 49
    assert not blank.strip()
    assert len(blank) == len(rewritten[-1].rstrip())
    assert last == f"{HEADING} OK"


@pytest.mark.parametrize(
    ("has_lock", "sql", "described"),
    [
        (False, "BEGIN", ("waiting for the write lock", "")),
        (True, 'INSERT INTO "new" SELECT', ("running on this machine", 'INSERT INTO "new"')),
        (True, "SELECT 'a secret'", ("running on this machine", "SELECT")),
    ],
)
def test_tracker_describes_the_phase_without_query_values(has_lock, sql, described):
    replication = SimpleNamespace(
        proposer=SimpleNamespace(is_proposing=False),
        transaction=SimpleNamespace(is_open=True),
        has_write_lock=has_lock,
    )
    activity = StatementTracker(replication)
    assert activity(lambda sql: activity.describe(), sql) == described
