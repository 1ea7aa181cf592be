"""Text that is no UTF-8.  SQLite stores it as it is, and Python's driver can neither fetch nor bind it."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")
_TEXT_FACTORY: Any = vars(sqlite3.Connection)["text_factory"]
"""The driver's own attribute, which the backend's connection hides."""


class RawText(bytes):
    """The bytes of such a text."""

    __slots__ = ()


def _text(data: bytes) -> str | RawText:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return RawText(data)


def read_any_text(connection: sqlite3.Connection, read: Callable[[], T]) -> tuple[T, bool]:
    """Call `read`, and once more with a slower way of fetching if it meets such a text.

    Returns its result, and whether there is `RawText` in what it has fetched.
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
