"""An action runs once, however often its form is submitted."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Event
from unittest import mock

import pytest

from raftdjango.admin import submissions
from raftdjango.admin.submissions import Outcome, run_once
from tests.support.waiting import TIMEOUT_S

DONE = Outcome("It is done.", has_failed=False)


@pytest.fixture(autouse=True)
def data_dir(settings, tmp_path):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}


def test_second_request_waits_for_the_result_of_the_first():
    is_running, is_waiting = Event(), Event()
    lock_file = submissions.lock_file

    def first():
        is_running.set()
        assert is_waiting.wait(TIMEOUT_S)
        return DONE

    def announce_and_lock(descriptor, **options):
        is_waiting.set()
        return lock_file(descriptor, **options)

    with ThreadPoolExecutor() as pool:
        running = pool.submit(run_once, "form", first)
        assert is_running.wait(TIMEOUT_S)
        with mock.patch.object(submissions, "lock_file", announce_and_lock):
            assert run_once("form", pytest.fail) == (DONE, True)
        assert running.result() == (DONE, False)


def test_another_form_or_a_later_submission_runs_again(monkeypatch):
    run_once("form", lambda: DONE._replace(text="A longer message about the first run."))
    assert run_once("another form", lambda: DONE) == (DONE, False)
    with monkeypatch.context() as patch:
        patch.setattr(submissions, "REPEAT_WINDOW_S", -1)
        assert run_once("form", lambda: DONE) == (DONE, False)
    assert run_once("form", pytest.fail) == (DONE, True)


def test_action_that_raised_an_error_can_be_repeated():
    with pytest.raises(PermissionError):
        run_once("form", mock.Mock(side_effect=[PermissionError, DONE]))
    assert run_once("form", lambda: DONE) == (DONE, False)


def test_action_runs_if_its_result_cannot_be_stored(tmp_path):
    tmp_path.rmdir()
    assert run_once("form", lambda: DONE) == (DONE, False)
