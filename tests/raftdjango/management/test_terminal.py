"""`raftctl` shows progress and prompts for confirmation only on a terminal."""

from __future__ import annotations

import io
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.management.base import BaseCommand

from raftdjango.fileio.progress import no_progress
from raftdjango.management import terminal as module
from raftdjango.ops.errors import OperationAborted
from tests.support.waiting import wait_until


def make_terminal(*, is_tty: bool = True, wants_json: bool = False):
    (stderr := io.StringIO()).isatty = lambda: is_tty
    command = BaseCommand(stdout=io.StringIO(), stderr=stderr, no_color=True)
    return module.Terminal(command, wants_json=wants_json, assume_yes=True), stderr


def test_progress_line_shows_remaining_time_and_updates_between_reports(monkeypatch):
    def await_line(text: str) -> None:
        wait_until(lambda: stderr.getvalue().rpartition("\r")[2].rstrip() == text, text)

    clock = SimpleNamespace(monotonic=lambda: now_s, sleep=lambda _: time.sleep(0.001))
    monkeypatch.setattr(module, "time", clock)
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
