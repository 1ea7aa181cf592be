"""Request bodies have a limited total size, which one visitor cannot exhaust."""

import math
from contextlib import closing

import pytest

from raftdjango.utils.files import temporary
from raftdjango.utils.files.body_budget import MEMORY_BYTES, BodyBudget, BudgetedBody

MB = 1_000_000


def fill(budget, address, free_mb=math.inf):
    """Reserve as many megabytes as possible, and return their number."""
    return next(
        used for used in range(10_000) if not budget.reserve(address, MB, (free_mb - used) * MB)
    )


def test_each_visitor_leaves_room_for_the_others():
    budget = BodyBudget(25)
    assert fill(budget, "2001:db8::1") == 250
    assert fill(budget, "2001:db8::2") == 0
    assert fill(budget, "192.0.2.1") == 125
    assert sum(fill(budget, f"198.51.100.{number}") for number in range(200)) < 125


def test_the_disk_limits_a_site_with_a_high_upload_limit():
    assert fill(BodyBudget(1_000_000), "192.0.2.1", free_mb=4000) == 2000


def test_only_small_bodies_are_accepted_if_the_directory_would_exhaust_the_memory(monkeypatch):
    monkeypatch.setattr(temporary, "_is_in_memory", lambda directory: True)
    monkeypatch.setattr(temporary, "available_memory", lambda: 0)
    with closing(BudgetedBody(BodyBudget(25), "192.0.2.1")) as body:
        body.write(bytes(MEMORY_BYTES))
        with pytest.raises(temporary.DiskFull, match="their share"):
            body.write(b"x")


def test_a_body_that_is_closed_twice_is_released_once():
    budget = BodyBudget(25)
    with closing(BudgetedBody(budget, "192.0.2.1")) as body:
        body.write(bytes(2 * MB))
        body.close()
    assert fill(budget, "192.0.2.1") == 250
