"""Makes names and values from the database safe to display in a terminal."""

from __future__ import annotations

from unicodedata import category


def escape_unprintable(text: str) -> str:
    """Return `text` with line breaks and other unprintable characters escaped."""
    return "".join(
        char if char.isprintable() or category(char) == "Zs" else ascii(char)[1:-1] for char in text
    )
