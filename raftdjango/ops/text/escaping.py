"""Makes names and values from the database safe to show in a terminal."""

from __future__ import annotations

from unicodedata import category


def plain(text: str) -> str:
    """Return `text` as one line, with its control characters escaped."""
    return "".join(
        char if char.isprintable() or category(char) == "Zs" else ascii(char)[1:-1] for char in text
    )
