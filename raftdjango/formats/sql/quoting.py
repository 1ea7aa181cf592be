"""Quotes and unquotes SQL identifiers."""

from __future__ import annotations


def quote(name: str) -> str:
    """Return `name` as a quoted identifier."""
    return '"' + name.replace('"', '""') + '"'


def unquote(text: str) -> str:
    """Remove the quotes from an identifier or string in any of SQLite's four quoting styles."""
    if text[0] == "[":
        return text[1:-1]
    return text[1:-1].replace(text[0] * 2, text[0])
