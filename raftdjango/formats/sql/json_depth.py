"""Measures how deeply JSON is nested, because versions of SQLite have different limits.

Every node evaluates the CHECK constraint of a `JSONField`. SQLite 3.42 lowered its limit from 2,000
levels to 1,000, so a value in between would be stored by only some nodes of a mixed cluster.
"""

from __future__ import annotations

import re
from itertools import accumulate

JSON_DEPTH_MAX = 1000
_STRING_OR_OTHER_TEXT = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"?|[^][{}"]+')
_STEP_BY_BRACKET = {"[": 1, "{": 1, "]": -1, "}": -1}


def is_nested_too_deeply(text: str) -> bool:
    """Return whether valid JSON has more levels than every version of SQLite accepts."""
    if text.count("[") + text.count("{") <= JSON_DEPTH_MAX:
        return False
    brackets = _STRING_OR_OTHER_TEXT.sub("", text)
    depths = accumulate(map(_STEP_BY_BRACKET.__getitem__, brackets))
    return max(depths, default=0) > JSON_DEPTH_MAX
