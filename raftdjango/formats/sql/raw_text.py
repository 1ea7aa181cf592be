"""Support for reading TEXT values that are not valid UTF-8.

SQLite stores such text unchanged, but Python's sqlite3 module can neither fetch nor bind it.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")
_TEXT_FACTORY: Any = vars(sqlite3.Connection)["text_factory"]
"""The original `text_factory` descriptor, which the backend's connection class overrides."""


class RawText(bytes):
    """The bytes of a TEXT value that is not valid UTF-8."""

    __slots__ = ()


def decode_text(data: bytes) -> str | RawText:
    """Decode a TEXT value. This is a `text_factory` that accepts any text."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return RawText(data)


def read_any_text(connection: sqlite3.Connection, read: Callable[[], T]) -> tuple[T, bool]:
    """Call `read()`, retrying with a slower text factory if it fails on invalid UTF-8.

    Return the result of `read()` and a flag that indicates whether the fetched rows contain
    `RawText` values.
    """
    try:
        return read(), False
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode"):
            raise
    _TEXT_FACTORY.__set__(connection, decode_text)
    try:
        return read(), True
    finally:
        _TEXT_FACTORY.__set__(connection, str)
