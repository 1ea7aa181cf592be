"""Concurrent transactions give the results of one SQLite file, with no wrong row and no error."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.harness import STEADY
from tests.system.cluster.sites import ONE, ROUNDS, SLOW_TO_YIELD, THREE, TWO, Site

SETTINGS = STEADY | SLOW_TO_YIELD
pytestmark = pytest.mark.usefixtures("traffic")

Race = Callable[..., list[list[Any]]]


@pytest.fixture(params=["", "IMMEDIATE"], ids=["unset", "IMMEDIATE"])
def mode(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=[ONE, TWO], ids=["one machine", "two machines"])
def race(request: pytest.FixtureRequest, site: Site, case: str, mode: str) -> Race:
    """Two processes run an action at once, round after round. The case has an account."""
    site.worker(0).call("create_account", case)
    return lambda action, rounds=ROUNDS: site.at_once(request.param, action, case, rounds, mode)


@pytest.mark.parametrize(
    "action", ["book", "book_locked_room", "get_or_create_note", "update_or_create_note"]
)
def test_what_no_constraint_guards_is_created_once(
    site: Site, case: str, race: Race, action: str
) -> None:
    first, second = race(action)
    assert site.look("notes", case) == [str(n) for n in range(ROUNDS)]
    assert [one + other for one, other in zip(first, second, strict=True)] == [1] * ROUNDS


def test_invoices_are_numbered_without_a_gap_or_a_double(site: Site, case: str, race: Race) -> None:
    race("number_invoice")
    assert sorted(site.look("items", f"{case}-").values()) == list(range(1, 2 * ROUNDS + 1))


@pytest.mark.parametrize(("action", "rounds"), [("take_one_unasked", ROUNDS), ("take_slowly", 1)])
def test_get_and_save_loses_no_update(
    site: Site, case: str, race: Race, action: str, rounds: int
) -> None:
    race(action, rounds)
    assert site.look("balance", case) == -2 * rounds


def test_a_block_locks_one_row_and_updates_another_that_is_hot(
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


def test_blocks_write_a_row_and_a_full_text_table(site: Site, case: str, race: Race) -> None:
    site.prepare("execute", f"CREATE VIRTUAL TABLE {case} USING fts5(text)")
    first, second = race("create_and_index")
    assert site.look("search", case, "word") == sorted(first + second)


def test_blocks_of_three_machines_take_turns(site: Site, case: str, mode: str) -> None:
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
def test_a_row_that_two_create_is_there_once_and_for_both(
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
def test_a_relation_that_two_change_alike_is_changed_once(
    site: Site,
    case: str,
    action: str,
    before: list[str],
    after: list[str],
) -> None:
    site.worker(0).call("prepare_accounts", case, ROUNDS, before)
    site.at_once(TWO, action, case)
    assert site.look("tags_of", case) == [after] * ROUNDS
