"""Concurrent transactions give the same results as on a single SQLite file, without errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.harness import STEADY
from tests.system.cluster.sites import ONE, ROUNDS, THREE, TWO, Site

SETTINGS = STEADY
pytestmark = pytest.mark.usefixtures("traffic")

Race = Callable[..., list[list[Any]]]


@pytest.fixture(params=["", "IMMEDIATE"], ids=["unset", "IMMEDIATE"])
def mode(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=[ONE, TWO], ids=["one machine", "two machines"])
def race(request: pytest.FixtureRequest, site: Site, case: str, mode: str) -> Race:
    """Create the case's account. Return a function that runs an action in two processes at once."""
    site.worker(0).call("create_account", case)
    return lambda action, rounds=ROUNDS: site.at_once(request.param, action, case, rounds, mode)


@pytest.mark.parametrize(
    "action", ["book", "book_locked_room", "get_or_create_note", "update_or_create_note"]
)
def test_check_then_create_makes_one_row_without_a_unique_constraint(
    site: Site, case: str, race: Race, action: str
) -> None:
    first, second = race(action)
    assert site.look("notes", case) == [str(n) for n in range(ROUNDS)]
    assert [left + right for left, right in zip(first, second, strict=True)] == [1] * ROUNDS


def test_invoice_numbers_have_no_gaps_or_duplicates(site: Site, case: str, race: Race) -> None:
    race("number_invoice")
    assert sorted(site.look("items", f"{case}-").values()) == list(range(1, 2 * ROUNDS + 1))


@pytest.mark.parametrize(("action", "rounds"), [("take_one_unasked", ROUNDS), ("take_slowly", 1)])
def test_get_and_save_loses_no_update(
    site: Site, case: str, race: Race, action: str, rounds: int
) -> None:
    race(action, rounds)
    assert site.look("balance", case) == -2 * rounds


def test_locking_one_row_and_updating_a_hot_row_loses_no_update(
    site: Site, case: str, race: Race
) -> None:
    stop = site.directory / f"{case} cools"
    site.prepare("create_item", f"{case}-hot")
    third = site.worker(2).begin("count_up_until", str(stop), f"{case}-hot")
    try:
        race("take_one_and_count")
    finally:
        stop.touch()
    counted = third.result()
    assert site.look("balance", case) == -2 * ROUNDS
    assert site.look("items", f"{case}-") == {f"{case}-hot": counted + 2 * ROUNDS}


def test_concurrent_transactions_keep_a_full_text_index_complete(
    site: Site, case: str, race: Race
) -> None:
    site.prepare("execute", f"CREATE VIRTUAL TABLE {case} USING fts5(text)")
    first, second = race("create_and_index")
    assert site.look("search", case, "word") == sorted(first + second)


def test_transactions_on_three_machines_lose_no_update(site: Site, case: str, mode: str) -> None:
    site.worker(0).call("create_account", case)
    site.at_once(THREE, "take_one_either_way", case, mode=mode)
    assert site.look("balance", case) == -ROUNDS * len(THREE)


@pytest.mark.parametrize("block", ["", "_in_block"], ids=["bare", "in atomic()"])
@pytest.mark.parametrize(
    ("action", "value"),
    [
        ("ignore_conflicts", 1),
        ("update_conflicts", 1),
        ("get_or_create_one", 1),
        ("update_or_create_one", 1),
        ("count_or_create", 2),
    ],
)
def test_concurrent_upserts_create_one_row_and_both_return_it(
    site: Site, case: str, block: str, action: str, value: int
) -> None:
    first, second = site.at_once(TWO, action + block, case)
    assert first == second, "both were given the same rows"
    assert site.look("items", f"{case}-") == {f"{case}-{n}": value for n in range(ROUNDS)}


@pytest.mark.parametrize(
    ("action", "before", "after"),
    [
        ("add_tag", [], ["first"]),
        ("remove_tag", ["first", "second"], ["second"]),
        ("set_tags", ["first"], ["second"]),
        ("clear_tags", ["first", "second"], []),
    ],
)
def test_identical_concurrent_many_to_many_changes_apply_once(
    site: Site,
    case: str,
    action: str,
    before: list[str],
    after: list[str],
) -> None:
    site.worker(0).call("prepare_accounts", case, ROUNDS, before)
    site.at_once(TWO, action, case)
    assert site.look("tags_of", case) == [after] * ROUNDS
