"""Fetches text that is not valid UTF-8.

SQLite stores such text unchanged, but Python's driver can neither fetch nor bind it.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")
_TEXT_FACTORY: Any = vars(sqlite3.Connection)["text_factory"]
"""The driver's own `text_factory` descriptor, which the backend's connection class overrides."""


class RawText(bytes):
    """The bytes of a TEXT value that is not valid UTF-8."""

    __slots__ = ()


def _text(data: bytes) -> str | RawText:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return RawText(data)


def read_any_text(connection: sqlite3.Connection, read: Callable[[], T]) -> tuple[T, bool]:
    """Call `read`. If it meets invalid UTF-8, call it again with a slower text factory.

    Return the result of `read`, and whether the rows that it fetched contain `RawText`.
    """
    try:
        return read(), False
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode"):
            raise
    _TEXT_FACTORY.__set__(connection, _text)
    try:
        return read(), True
    finally:
        _TEXT_FACTORY.__set__(connection, str)
