"""A replay sees a changed result if and only if the results' digests differ."""

from __future__ import annotations

from datetime import date
from decimal import Decimal

import pytest

from raftdjango.backends.sqlite3.history import DIGEST_BATCH_ROWS, ResultDigest

STORED = [None, 0, 1, 1.0, 0.0, -0.0, 2**63 - 1, "", "1", b"", b"1", "\ud800", "\udc00"]
CONVERTED = [True, Decimal(1), date(2020, 1, 1), date(2020, 1, 2), repr(date(2020, 1, 1))]


@pytest.mark.parametrize("neighbor", [7, date(2000, 1, 1)])
@pytest.mark.parametrize("position", [0, DIGEST_BATCH_ROWS - 1, DIGEST_BATCH_ROWS + 1])
def test_any_other_value_changes_the_digest(neighbor, position):
    def digest(value):
        rows = [(neighbor, neighbor)] * (DIGEST_BATCH_ROWS + 2)
        rows[position] = (neighbor, value)
        return ResultDigest(rows).hash

    values = STORED + CONVERTED
    assert len(set(map(digest, values))) == len(values)


def test_shape_and_order_of_the_rows_change_the_digest():
    results = [
        [],
        [(1,), (2,)],
        [(2,), (1,)],
        [(1, 2)],
        [(1, 1)] * DIGEST_BATCH_ROWS,
        [(1,)] * (2 * DIGEST_BATCH_ROWS),
    ]
    assert len({ResultDigest(rows).hash for rows in results}) == len(results)


def test_digest_does_not_depend_on_the_identity_of_values():
    shared = [("some text",)] * 3
    separate = ((b"some text".decode(),) for _ in range(3))
    assert ResultDigest(shared).hash == ResultDigest(separate).hash


def test_only_small_results_keep_their_rows():
    rows = [(number,) for number in range(1000)]
    assert ResultDigest(rows[:50]).rows == rows[:50]
    assert ResultDigest(rows).rows is None
