"""Read the file for `--env-file`, which is a machine's own file or a handwritten `.env` file.

Values are quoted as in the machines' files, so that saved secrets are restored exactly. A value
that shells and dotenv libraries read differently is an error. No message includes a value.

python-dotenv cannot be a dependency, because it hides the module of django-dotenv, which a
project's manage.py may import. It also keeps the backslash with which a saved secret escapes `$`.
"""

from __future__ import annotations

import re

from raftdjango.ops.errors import OperationAborted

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
REFERENCE = re.compile(r"\$\{[^}]*\}")
SHELL_ESCAPE = re.compile(r'\\(["\\`$])')
DOTENV_ESCAPE = re.compile(r"\\['abfnrtv]")


def parse(text: str, path: str, *, is_from_machine: bool = False) -> dict[str, str]:
    """Return the variables in a file's text. Only systemd has read a machine's file."""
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
            variables[name] = _value(match)
            if not is_from_machine:
                _reject_ambiguous_value(match, f"{name} in {path}")
    return variables


def _value(match: re.Match[str]) -> str:
    if match["escaped"] is not None:
        return SHELL_ESCAPE.sub(r"\1", match["escaped"])
    if match["quoted"] is not None:
        return match["quoted"]
    return re.sub(r"\s#.*", "", match["plain"]).strip()


def _reject_ambiguous_value(match: re.Match[str], subject: str) -> None:
    unescaped = SHELL_ESCAPE.sub(" ", match["escaped"] or "")
    if REFERENCE.search(unescaped or _value(match)):
        raise OperationAborted(
            f"{subject} contains ${{...}}, which the deploy does not expand. If you meant another "
            "variable, write out its value. Otherwise, use double quotes, and write $ as \\$."
        )
    if DOTENV_ESCAPE.search(unescaped) or "\\\\" in (match["quoted"] or ""):
        raise OperationAborted(
            f"{subject} contains a backslash that may or may not be an escape. Put the value in "
            "double quotes. Write a backslash as \\\\, and start a new line instead of writing \\n."
        )
