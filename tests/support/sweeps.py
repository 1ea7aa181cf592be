"""Divides many similar tests into a sample, which CI runs, and the rest, which is marked slow."""

from collections import Counter

import pytest

_CASE_COUNTS = pytest.StashKey[Counter[str]]()


def sweep_seeds(count: int, *, quick: int) -> pytest.MarkDecorator:
    """Parametrize `seed` with `range(count)`, and mark all but the first `quick` seeds as slow."""
    slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(quick, count)]
    return pytest.mark.parametrize("seed", [*range(quick), *slow])


def with_strides(*values: object, quick: int) -> list[object]:
    """Return two cases that end in a stride: `quick` for CI, and 1 for `make test-slow`."""
    return [(*values, quick), pytest.param(*values, 1, marks=pytest.mark.slow)]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample",
        type=int,
        default=1,
        metavar="N",
        help="mark all but every Nth test of each module as slow",
    )


def pytest_itemcollected(item: pytest.Item) -> None:
    """Apply `sampled` and `--sample`. This hook gets the tests before their order is shuffled."""
    if marker := item.get_closest_marker("sampled"):
        _sample(item, item.nodeid.partition("[")[0], marker.kwargs["every"])
    if not item.get_closest_marker("slow"):
        _sample(item, str(item.path), item.config.option.sample)


def _sample(item: pytest.Item, group: str, every: int) -> None:
    counts = item.config.stash.setdefault(_CASE_COUNTS, Counter())
    if counts[group] % every:
        item.add_marker(pytest.mark.slow)
    counts[group] += 1
