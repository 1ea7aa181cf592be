"""`raftctl` shows progress and prompts for confirmation only on a terminal."""

from __future__ import annotations

import io
import os
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.management.base import BaseCommand

from raftdjango.cli import progress_line
from raftdjango.cli import terminal as module
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.progress import no_progress
from tests.support.waiting import wait_until


def make_terminal(*, is_tty: bool = True, wants_json: bool = False):
    (stderr := io.StringIO()).isatty = lambda: is_tty
    command = BaseCommand(stdout=io.StringIO(), stderr=stderr, no_color=True)
    return module.Terminal(command, wants_json=wants_json, assume_yes=True), stderr


def test_progress_line_shows_remaining_time_and_updates_between_reports(monkeypatch):
    def await_line(text: str) -> None:
        wait_until(lambda: stderr.getvalue().rpartition("\r")[2].rstrip() == text, text)

    clock = SimpleNamespace(monotonic=lambda: now_s, sleep=lambda _: time.sleep(0.001))
    monkeypatch.setattr(progress_line, "time", clock)
    (terminal, stderr) = make_terminal()
    now_s = 100
    copying = terminal.step("Copying")
    now_s = 200  # A step may be declared long before it begins.
    copying(10, 100)
    await_line("Copying: 10 %")
    now_s = 230
    copying(40, 100)
    await_line("Copying: 40 %, 1:00 left")
    copying(100, 100)
    now_s = 325
    await_line("Copying: 2:05 so far")
    terminal.begin("Replacing")
    await_line("Replacing: 0:00 so far")
    terminal.say("Done.")
    assert stderr.getvalue().endswith("\r" + " " * len("Replacing: 0:00 so far") + "\r")


@pytest.mark.parametrize("options", [{"is_tty": False}, {"wants_json": True}])
def test_progress_is_hidden_without_a_tty_or_with_json(options):
    assert make_terminal(**options)[0].step("Copying") is no_progress


def test_error_without_a_terminal_shows_the_question_that_yes_would_answer(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    question = "Return to release abc?"
    with pytest.raises(OperationAborted, match="Pass --yes") as error:
        module.Terminal(BaseCommand(), wants_json=False, assume_yes=False).confirm(question)
    assert question in str(error.value)
    module.Terminal(BaseCommand(), wants_json=False, assume_yes=True).confirm(question)


@pytest.mark.parametrize("answer", ["y", " YES ", "", "n", "yes?", EOFError, KeyboardInterrupt])
def test_only_an_explicit_yes_confirms(monkeypatch, answer):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("builtins.input", mock.Mock(side_effect=[answer]))
    with nullcontext() if answer in {"y", " YES "} else pytest.raises(OperationAborted):
        module.Terminal(BaseCommand(), wants_json=False, assume_yes=False).confirm("Restore?")


def type_answers(monkeypatch, *answers) -> None:
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("builtins.input", mock.Mock(side_effect=answers))


def test_yes_does_not_answer_a_question_that_has_its_own_flag(monkeypatch):
    terminal, stderr = make_terminal()
    choices = {"--hold": "Hold them.", "--run": "Run them."}
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with pytest.raises(OperationAborted, match="Pass --no-undo to confirm the following: Go on"):
        terminal.require("Go on?", flag="--no-undo")
    with pytest.raises(OperationAborted, match=r"--hold: Hold them.\n  --run: Run them"):
        terminal.choose("What about the tasks?", choices)

    type_answers(monkeypatch, "", "y", "3", "2", "")
    with pytest.raises(OperationAborted):
        terminal.require("Go on?", flag="--no-undo")
    assert stderr.getvalue() == "Go on? [y/N] "  # Standard output is redirected.
    assert terminal.choose("What about the tasks?", choices) == "--run"
    with pytest.raises(OperationAborted):
        terminal.choose("What about the tasks?", choices)
    assert not terminal.offer("Save?")


@pytest.mark.parametrize("answer", ["", "y", "n", EOFError, KeyboardInterrupt])
def test_offer_is_accepted_by_default(monkeypatch, answer):
    type_answers(monkeypatch, answer)
    terminal = module.Terminal(BaseCommand(), wants_json=False, assume_yes=False)
    assert terminal.offer("Save?") == (answer in {"", "y"})


class ProgressClock:
    """Replaces the time of the thread that shows progress."""

    def __init__(self, monkeypatch) -> None:
        self._now_s = 0
        self._sleep_count = 0
        monkeypatch.setattr(progress_line, "time", self)
        monkeypatch.setenv("RAFTDJANGO_SITE_OPTION", "")

    def monotonic(self) -> int:
        return self._now_s

    def sleep(self, _duration_s: float) -> None:
        self._sleep_count += 1
        time.sleep(0.001)

    def advance(self, duration_s: int) -> None:
        self._now_s += duration_s
        count = self._sleep_count
        wait_until(lambda: self._sleep_count >= count + 2, "a complete update")


def test_live_line_fits_the_terminal_and_gives_way_to_messages_and_questions(monkeypatch):
    clock = ProgressClock(monkeypatch)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((22, 24)))
    terminal, stderr = make_terminal()
    type_answers(monkeypatch)
    monkeypatch.setattr("builtins.input", lambda _: clock.advance(5) or "y")
    with terminal.working("Building the release"):
        clock.advance(0)
        terminal.warn("n1: Done.")
        clock.advance(0)
        terminal.require("Go on?", flag="--go")
        clock.advance(0)
    first, last = (f"\rBuilding: 0:0{seconds} so far\r{' ' * 21}\r" for seconds in (0, 5))
    assert stderr.getvalue() == f"{first}n1: Done.\n{first}Go on? [y/N] {last}"


def test_log_gets_a_plain_line_after_a_silence(monkeypatch):
    clock = ProgressClock(monkeypatch)
    terminal, stderr = make_terminal(is_tty=False)
    with terminal.working("Building"):
        clock.advance(10)
        terminal.warn("n1: Done.")
        clock.advance(10)
        clock.advance(10)
        terminal.step("Copying")(1, 4)
        clock.advance(10)
        clock.advance(10)
    assert stderr.getvalue() == "n1: Done.\nBuilding: 0:30 so far\nCopying: 25 %\n"
