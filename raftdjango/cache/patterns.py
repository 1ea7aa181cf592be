"""Matches keys against Redis's glob patterns, which differ from those of SQLite and `fnmatch`.

`*` matches any bytes, `?` matches one byte, `[a-c]` and `[^a-c]` match one byte of a set, and a
backslash escapes the next character. Every pattern is valid, even if a set is never closed.
"""

from __future__ import annotations

import re

_SPECIAL = re.compile(r"[*?\[\\]")
_SET_ITEM = re.compile(
    rb"\\(?P<escaped>.)|(?P<first>[^\]])-(?P<last>.)|(?P<plain>[^\]])", re.DOTALL
)
_TOKEN = re.compile(
    rb"\[(?P<negated>\^?)(?P<items>(?:" + _SET_ITEM.pattern + rb")*)\]?|\\?.", re.DOTALL
)


def escape(text: str) -> str:
    """Return a pattern that matches only this text."""
    return _SPECIAL.sub(r"\\\g<0>", text)


class KeyPattern:
    """A compiled glob pattern."""

    def __init__(self, pattern: str) -> None:
        self.prefix = _SPECIAL.split(pattern, maxsplit=1)[0]
        """The text with which every matching key begins."""
        segments = [b""]
        for token in _TOKEN.finditer(pattern.encode()):
            if token[0] == b"*":
                segments.append(b"")
            else:
                segments[-1] += _translate(token)
        # Atomic groups keep a pattern with many asterisks from taking exponential time.
        expression = segments[0] + b"".join(b"(?>.*?%b)" % middle for middle in segments[1:-1])
        if len(segments) > 1:
            expression += b".*" + segments[-1]
        self._expression = re.compile(expression, re.DOTALL)

    def matches(self, key: str) -> bool:
        """Return whether the whole key matches."""
        return self._expression.fullmatch(key.encode()) is not None


def _translate(token: re.Match[bytes]) -> bytes:
    """Return a regular expression for a token that matches one byte."""
    if token[0] == b"?":
        return b"."
    if token["items"] is None:
        return re.escape(token[0][-1:])
    members: set[int] = set()
    for item in _SET_ITEM.finditer(token["items"]):
        ends = item["escaped"] or item["plain"] or item["first"] + item["last"]
        members.update(range(min(ends), max(ends) + 1))
    if token["negated"]:
        members = set(range(256)) - members
    return b"[%b]" % re.escape(bytes(members)) if members else b"(?!)"
