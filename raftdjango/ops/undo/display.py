"""Turns a row's values into text for a preview, in the terminal and in the admin.

A preview can show any table, and ends up in CI logs and screenshots, so it hides credentials. It
recognizes them by the name of their column, and a password hash also by its format, because audit
logs copy hashes into other columns. The results are plain text, which the caller must escape.
"""

from __future__ import annotations

import re

from django.contrib.auth.hashers import get_hashers
from django.utils.translation import gettext, ngettext

from raftdjango.formats.sql.raw_text import RawText

LONG_CHANGE_S = 10
"""The duration from which a preview points out that a change has several commits."""
_SECRET_NAME = re.compile(
    r"passw(or)?d|passphrase|secret|token|(api|private|session)_?key|session_data|(^|_)t?otp(_|$)",
    re.IGNORECASE,
)
_OTHER_HASHES = (r"pbkdf2_sha\d+\$", r"\$2[aby]\$", r"\$argon2")
"""Formats that may remain in the data although `PASSWORD_HASHERS` does not list them."""


def is_secret(table: str, column: str, value: object) -> bool:
    """Return whether a preview must hide a value."""
    # Django REST framework and django-otp keep their credentials in a column named "key".
    if _SECRET_NAME.search(table if column.lower() == "key" else column):
        return True
    text = value.decode(errors="replace") if isinstance(value, RawText) else value
    if not isinstance(text, str) or "$" not in text:
        return False
    prefixes = [re.escape(f"{hasher.algorithm}$") for hasher in get_hashers()]
    return bool(re.search("|".join([*prefixes, *_OTHER_HASHES]), text))


def format_value(table: str, column: str, value: object, *, length_max: int = 60) -> str:
    """Return a value as text. A string is quoted, and shortened to `length_max` characters."""
    if is_secret(table, column, value):
        return gettext("(hidden)")
    if isinstance(value, RawText):
        value = value.decode(errors="backslashreplace")
    match value:
        case None:
            return "NULL"
        case bytes():
            message = ngettext("(%(size)s byte)", "(%(size)s bytes)", len(value))
            return message % {"size": f"{len(value):,}"}
        case str() if len(value) > length_max:
            return f'"{value[:length_max]}"...'
        case str():
            return f'"{value}"'
        case _:
            return str(value)
