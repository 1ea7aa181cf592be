"""The judge finds stale reads and lost updates, and accepts errors."""

from __future__ import annotations

from typing import Any

from tests.system.workloads.api.judge import judge
from tests.system.workloads.history import Operation, Outcome

KEY = "documents/one/title"


def request(at: int, action: str, outcome: Outcome, result: Any, error: str, **keys: Any):
    argument = {"request": action, "server": "n1/wsgi", **keys}
    return Operation(
        "client", "n1", "patches", action, argument, at, at + 0.5, outcome, result, error
    )


def write(at: int, value: str, outcome: Outcome = Outcome.OK, saw: Any = None) -> Operation:
    return request(at, "write", outcome, saw, "", values={KEY: value})


def read(at: int, value: str | None) -> Operation:
    return request(at, "read", Outcome.OK, {KEY: value}, "", keys=[KEY])


def test_stale_read_is_a_violation_and_an_error_is_not() -> None:
    writes = [write(1, "old"), write(2, "new")]
    assert not judge([*writes, read(3, "new")], {KEY: "new"}).all()
    assert judge([*writes, read(3, "old")], {KEY: "new"}).counterexample
    failed = request(3, "read", Outcome.FAIL, None, "503", keys=[KEY])
    assert not judge([*writes, failed], {KEY: "new"}).all()


def test_write_that_misses_its_row_is_a_stale_read() -> None:
    not_found = write(2, "new", Outcome.FAIL, saw={KEY: None})
    assert judge([write(1, "old"), not_found], {KEY: "old"}).counterexample


def test_lost_update_is_found_even_if_nobody_reads_it() -> None:
    assert judge([write(1, "old"), write(2, "new")], {KEY: "old"}).lost_updates


def test_unknown_write_may_take_effect_and_failed_write_must_not() -> None:
    unknown = [write(1, "old"), write(2, "new", Outcome.UNKNOWN)]
    for value in ("old", "new"):
        assert not judge([*unknown, read(3, value)], {KEY: value}).all()
    found = judge([write(1, "old"), write(2, "new", Outcome.FAIL), read(3, "new")], {KEY: "new"})
    assert found.counterexample
    assert found.lost_updates
