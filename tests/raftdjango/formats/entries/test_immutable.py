"""An `immutable` class behaves like a frozen dataclass with the same fields."""

from dataclasses import make_dataclass
from itertools import product

import pytest

from raftdjango.formats.entries.immutable import immutable


@pytest.mark.parametrize("names", ["", "a", "ab"])
def test_equality_hash_and_repr(names):
    def define():
        return immutable(type("Example", (), {"__annotations__": dict.fromkeys(names, object)}))

    ours, other = define(), define()
    stock = make_dataclass("Example", names, frozen=True)
    rows = list(product([1, 1.0, "1", None, (1,)], repeat=len(names)))
    for left, right in product(rows, rows):
        assert (ours(*left) == ours(*right)) == (stock(*left) == stock(*right))
        assert (ours(*left) in {ours(*right)}) == (stock(*left) in {stock(*right)})
        assert ours(*left) != other(*right)
        assert repr(ours(*left)) == repr(stock(*left))
