"""Chromium sees earlier writes on a machine that lags, however it gets there."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.system.browser.shop.servers import Shop
from tests.system.browser.shop.visits import VISITS, Visitor
from tests.system.workloads.earlier_release import WITHOUT_WAITS, unpack_with_current_tests

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium", "git")]

NewPage = Callable[..., Any]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with Shop(tmp_path_factory.mktemp("shop")) as shop:
        shop.begin()
        yield shop


@pytest.fixture
def visitor(shop: Shop, new_page: NewPage) -> Iterator[Visitor]:
    with shop.lag():
        yield Visitor(shop, new_page)


@pytest.mark.parametrize("visit", VISITS)
def test_visit_sees_earlier_writes(
    shop: Shop, visitor: Visitor, visit: Callable[[Shop, Visitor], bool]
) -> None:
    assert visit(shop, visitor), shop.lagging_requests


def test_every_visit_goes_wrong_in_the_earlier_release(
    shop: Shop, new_page: NewPage, tmp_path: Path
) -> None:
    with shop.running_sources(unpack_with_current_tests(WITHOUT_WAITS, tmp_path)):
        for visit in VISITS:
            with shop.lag():
                assert not visit(shop, Visitor(shop, new_page)), visit.__name__
