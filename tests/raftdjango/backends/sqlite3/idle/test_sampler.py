"""The sampler reports only long waits. These tests supply its clock and its samples."""

from __future__ import annotations

from unittest import mock

import pytest

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3.idle import sampler
from raftdjango.testing.cluster import InProcessClient

STEP_S = 0.06


@pytest.fixture(autouse=True)
def warn():
    with mock.patch.object(sampler, "_warn") as replacement:
        yield replacement


def reports(lines, *, idle_s=60, caller="view POST /", limit_s=5, client_class=SocketClient):
    """Take a sample at each of the lines, and return the reported lines and milliseconds."""
    hold = mock.Mock(caller=caller, idle_limit_s=limit_s)
    client = mock.Mock(client_class)
    idle_sampler = sampler.IdleSampler()
    with (
        mock.patch.object(sampler, "time") as clock,
        mock.patch.object(sampler.lines, "waiting_line", side_effect=lines),
    ):
        for step in range(len(lines)):
            clock.monotonic.return_value = step * STEP_S
            idle_sampler.sample(hold, client, idle_s)
    events = [call.args[0] for call in client.queue_lock_event.call_args_list]
    return [(event.idle_line, event.idle_line_ms) for event in events]


def test_a_long_wait_is_reported_continuously_but_logged_once(warn):
    assert reports(["pay"] * 4) == [("pay", 120), ("pay", 60)]
    assert warn.call_count == 1


def test_short_waits_at_the_same_line_add_up():
    assert reports(["pay", "pay", "mail", "mail", "pay", "pay"]) == [("pay", 120)]


def test_a_line_is_not_blamed_for_time_that_may_have_passed_elsewhere():
    assert reports(["pay", "mail"] * 5) == []
    assert reports(["pay"] * 10, idle_s=STEP_S / 2) == []


@pytest.mark.parametrize(
    "options",
    [
        {"caller": "command migrate"},
        {"caller": "command shell"},
        {"client_class": InProcessClient},
        {"limit_s": 0.001},
    ],
)
def test_migrations_shells_tests_and_short_timeouts_are_ignored(options, warn):
    assert reports(["pay"] * 4, **options) == []
    assert not warn.called


def test_a_command_is_reported_without_a_warning(warn):
    assert reports(["pay"] * 3, caller="command send_invoices") == [("pay", 120)]
    assert not warn.called


def test_adding_a_user_in_the_admin_is_reported_without_a_warning(warn):
    assert reports(["django/contrib/auth/hashers.py:327 in encode"] * 3)
    assert not warn.called


def test_a_failure_does_not_reach_the_watchdog(warn):
    warn.side_effect = RuntimeError("can't start new thread")
    assert reports(["pay"] * 3) == [("pay", 120)]
