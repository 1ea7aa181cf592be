"""Ties a test to the problem whose advice it carries out. `node/test_advice.py` checks the ties.

A test that `carries_out` a kind causes it, gets the advice from `await_problem`, does what that
says, and calls `await_health`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

from raftdjango.node.problems import Kind
from tests.waiting import wait_until, wait_while

TESTS: dict[Kind, Callable[..., None]] = {}
"""The tests of the modules that have been imported."""
WARNINGS = {
    Kind.ARCHIVE: "writes missing in the archive",
    Kind.ARCHIVE_IS_SHARED: "Another cluster writes to the archive",
    Kind.ARCHIVE_HAS_THE_SITE: "This cluster has no tables, but the archive",
    Kind.CERTIFICATE: "its certificate",
}
"""Words of the warnings, since a status names only the kind for which a node is not ready."""
_HEALTHY = "health"
_seen: list[Kind | str] = []


def carries_out(*kinds: Kind):
    """Have a test fail unless it has awaited these problems, and at last health."""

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


def await_problem(kind: Kind, get_status: Callable[[], dict]) -> str:
    """Wait until the health in a status shows this problem, and return its text and next step."""

    def shown() -> str | None:
        status = get_status()
        rows = [row for row in status.get("members", ()) if row["reason_code"] == kind.name.lower()]
        words = WARNINGS.get(kind) or (rows and rows[0]["reason"])
        problems = status.get("health", {}).get("problems", ()) if words else ()
        return next((f"{p['text']} {p['next_step']}" for p in problems if words in p["text"]), None)

    advice = wait_until(shown, f"the problem {kind.name}")
    _seen.append(kind)
    return advice


def await_health(*get_statuses: Callable[[], dict]) -> None:
    """Wait until all these statuses say "Healthy" at once."""

    def why_not() -> str:
        summaries = (f"{each().get('health', {}).get('summary')}" for each in get_statuses)
        return next((each for each in summaries if not each.startswith("Healthy")), "")

    assert get_statuses
    wait_while(why_not, "health")
    _seen.append(_HEALTHY)
