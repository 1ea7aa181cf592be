"""Boundary values for each field of `Sample`."""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

EDGES: dict[str, list[Any]] = {
    "big": [0, 1, -1, 2**31, 2**53 + 1, 2**63 - 1, -(2**63), 2**63],
    "real": [0.0, -0.0, 1.0, 0.1, 5e-324, 1.7e308, float("inf"), float("-inf"), float("nan")],
    "money": [Decimal(text) for text in ("0", "0.10", "1.000", "-0.001", "999999.999", "1E+3")],
    "text": ["", " ", "1", "1.0", "a\0b", "'\"%s?%", "ß😀\u202e", "\ud800", "long " * 900],
    "blob": [b"", b"\0", b"\xff\xfe", b"1", bytes(range(256)) * 20],
    "flag": [True, False],
    "day": [date.min, date.max, date(2024, 2, 29)],
    "moment": [datetime(*at, tzinfo=UTC) for at in ((1970, 1, 1), (9999, 1, 1, 0, 0, 0, 999_999))],
    "clock": [time.min, time.max],
    "span": [timedelta(0), timedelta(microseconds=-1), timedelta(days=100_000)],
    "data": [{}, [], "1", 1, 1.0, 2**70, {"a": None}, {"a": [1, {"b": "é"}]}],
    "uuid": [UUID(int=0), UUID(int=2**128 - 1), UUID("12345678123456781234567812345e10")],
    "address": ["127.0.0.1", "::ffff:127.0.0.1", "::1"],
}
LOOSE = [None, 1, 1.0, "1", b"1", -0.0, 0, "", b"", 2**63 - 1]
"""Values that an untyped column must distinguish, though many are equal in Python or SQL."""
