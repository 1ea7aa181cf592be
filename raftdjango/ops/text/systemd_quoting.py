"""Quote text for systemd, which has different quoting rules for different kinds of setting.

See systemd.syntax(7), "Specifiers" in systemd.unit(5), "Command lines" in systemd.service(5), and
`EnvironmentFile=` in systemd.exec(5).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Sequence

SAFE_UNQUOTED_PATTERN = re.compile(r"[\w@%+=:,./-]+", re.ASCII)
"""Matches text that does not need to be quoted for either systemd or a shell."""


def escape_line_value(text: str) -> str:
    """Escape the value of a setting that extends to the end of the line and cannot be quoted."""
    if text != text.strip() or text.endswith("\\"):
        raise OperationAborted(
            f"The path {text!r} cannot be used in a unit file, because systemd would truncate it. "
            "Remove any leading or trailing whitespace and any trailing backslash from the name."
        )
    return _escape_specifiers(text)


def quote_word(text: str) -> str:
    """Quote one item of a setting that accepts a space-separated list."""
    escaped = re.sub(r'(["\\])', r"\\\1", _escape_specifiers(text))
    return escaped if SAFE_UNQUOTED_PATTERN.fullmatch(text) else f'"{escaped}"'


def format_command_line(command: Sequence[str]) -> str:
    """Return an `ExecStart=` value that runs the command with exactly the given arguments."""
    program, *arguments = command
    # systemd expands variables in the program's `argv[0]` but not in its path, so no escaping of
    # `$` is correct for both. systemd itself rejects quotes and backslashes in the path.
    if re.search(r"""["'\\]|\$[${]""", program):
        raise OperationAborted(
            f"systemd cannot start {program}, because its path contains a quote, a backslash, $$ "
            "or ${. Move the program to a different directory."
        )
    words = [quote_word(program)]
    words.extend(quote_word(argument.replace("$", "$$")) for argument in arguments)
    return " ".join(words)


def format_assignment(name: str, value: str) -> str:
    """Return an environment file line that systemd and a POSIX shell interpret identically."""
    if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
        raise OperationAborted(f"{name!r} is not a valid name for an environment variable.")
    if not re.sub(r"[\t\n]", "", value).isprintable():
        # Omit the value from the message, because it may be a secret.
        raise OperationAborted(
            f"The value of {name} contains characters that systemd does not support."
        )
    if SAFE_UNQUOTED_PATTERN.fullmatch(value):
        return f"{name}={value}"
    escaped = re.sub(r'(["\\`$])', r"\\\1", value)
    return f'{name}="{escaped}"'


def _escape_specifiers(text: str) -> str:
    """Escape `%` characters. Raise `OperationAborted` if the text has unprintable characters."""
    if not text.isprintable():
        raise OperationAborted(f"{text!r} contains characters that are not allowed in a unit file.")
    return text.replace("%", "%%")
