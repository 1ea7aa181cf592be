"""Links each kind of problem to a test that follows its advice.

`tests/raftdjango/node/test_advice.py` checks that every problem has such a test. A test that is
decorated with `carries_out` causes the problem, gets the advice from `await_problem`, follows it,
and calls `await_health`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import pytest

from raftdjango.node.problems import ProblemKind
from raftdjango.utils import advice
from tests.support.waiting import wait_until, wait_while

TESTS: dict[ProblemKind, Callable[..., None]] = {}
"""The registered test for each kind, from the modules imported so far."""
_HEALTHY = "health"
_seen: list[ProblemKind | str] = []


def write_for(monkeypatch: pytest.MonkeyPatch, reader: advice.Reader) -> None:
    """Make this process spell its advice for a reader of the site `shop.qa`, on the node n1."""
    monkeypatch.setattr(advice, "is_deployed_machine", lambda: reader is advice.SERVER)
    for name in (advice.SITE_OPTION_VARIABLE, advice.LOCAL_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    if reader is advice.COMPUTER:
        monkeypatch.setenv(advice.SITE_OPTION_VARIABLE, "--site qa")
    elif reader is advice.SERVER:
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.qa")
        monkeypatch.setenv(advice.NODE_ID_VARIABLE, "n1")
    elif reader is advice.CONTAINER:
        monkeypatch.setenv(advice.LOCAL_VARIABLE, "1")


def carries_out(*kinds: ProblemKind):
    """Make a test fail unless it awaits these problems and then a healthy status."""

    def decorate(test):
        @functools.wraps(test)
        def checked(*arguments, **fixtures):
            _seen.clear()
            test(*arguments, **fixtures)
            assert set(kinds) <= set(_seen), f"the test has not awaited all of {kinds}"
            assert _seen[-1] == _HEALTHY, "the test has not awaited health after its last problem"

        TESTS.update(dict.fromkeys(kinds, checked))
        return checked

    return decorate


def await_problem(kind: ProblemKind, get_status: Callable[[], dict]) -> str:
    """Wait until the health in a status shows this problem, and return its text and next step."""

    def shown() -> str | None:
        status = get_status()
        code = kind.name.lower()
        # A node that has not joined a cluster yet reports the code only in its own row.
        reasons = [row["reason"] for row in status.get("members", ()) if row["reason_code"] == code]
        for problem in status.get("health", {}).get("problems", ()):
            if problem["code"] == code or any(reason in problem["text"] for reason in reasons):
                return f"{problem['text']} {problem['next_step']}"
        return None

    advice = wait_until(shown, f"the problem {kind.name}")
    _seen.append(kind)
    return advice


def await_health(*get_statuses: Callable[[], dict]) -> None:
    """Wait until all these statuses say "Healthy" at once."""

    def why_not() -> str:
        summaries = (
            f"{get_status().get('health', {}).get('summary')}" for get_status in get_statuses
        )
        return next((summary for summary in summaries if not summary.startswith("Healthy")), "")

    assert get_statuses
    wait_while(why_not, "health")
    _seen.append(_HEALTHY)
