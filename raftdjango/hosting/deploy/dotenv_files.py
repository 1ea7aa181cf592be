"""Read the file for `--env-file`, which is a machine's own file or a handwritten `.env` file.

Values are quoted as in the machines' files, so that saved secrets are restored exactly. In
addition, the reader accepts the syntax that python-dotenv allows around a value. It warns wherever
python-dotenv would return another value, and never includes a value in a message.
"""

from __future__ import annotations

import codecs
import re
from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable

LINE = re.compile(
    r"""
    [ \t]*
    (?:
        (?:export[ \t]+)? (?P<name>[A-Za-z_][A-Za-z0-9_]*) [ \t]* =
        (?:
            [ \t]* "(?P<escaped>(?:[^"\\]|\\.)*)"
            | [ \t]* '(?P<quoted>[^']*)'
            | (?![^\S\n]*["']) (?P<plain>[^\n]*)
        )
    )?
    [ \t]* (?:\#[^\n]*)? (?:\n|\Z)
    """,
    re.VERBOSE,
)
REFERENCE = re.compile(r"\$\{[^}:]*(:-[^}]*)?\}")


def parse(text: str, path: str, warn: Callable[[str], None]) -> dict[str, str]:
    """Return the variables in the text of a file."""
    variables = {}
    position = 0
    while position < len(text):
        match = LINE.match(text, position)
        if match is None or "\0" in match[0]:
            line_number = text.count("\n", 0, position) + 1
            raise OperationAborted(
                f'Line {line_number} of {path} is not of the form NAME="value". Correct that line.'
            )
        position = match.end()
        if name := match["name"]:
            variables[name], dotenv_value = _values(match)
            if REFERENCE.search(variables[name]):
                warn(
                    f"{name} in {path} contains ${{...}}, which python-dotenv would expand, but "
                    "the deploy does not. If you meant another variable, write out its value."
                )
            elif variables[name] != dotenv_value:
                warn(
                    f"{name} in {path} contains a backslash, which the deploy reads as a shell "
                    "does, and python-dotenv would read differently. Instead of an escape such as "
                    "\\n, write the character itself between the quotes."
                )
    return variables


def _values(match: re.Match[str]) -> tuple[str, str | None]:
    """Return an assignment's value, and python-dotenv's value before it expands variables."""
    if (text := match["escaped"]) is not None:
        return re.sub(r'\\(["\\`$])', r"\1", text), re.sub(r"""\\[\\'"abfnrtv]""", _decode, text)
    if (text := match["quoted"]) is not None:
        # For python-dotenv, a backslash at the end would escape the closing quote.
        return text, None if text.endswith("\\") else text.replace("\\\\", "\\")
    text = re.sub(r"\s#.*", "", match["plain"]).strip()
    return text, text


def _decode(escape: re.Match[str]) -> str:
    return codecs.decode(escape[0], "unicode-escape")
