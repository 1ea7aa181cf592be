"""Quotes text for systemd, whose rules differ from one kind of setting to the next.

See systemd.syntax(7), "Specifiers" in systemd.unit(5), "Command lines" in systemd.service(5), and
`EnvironmentFile=` in systemd.exec(5).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Sequence

PLAIN = re.compile(r"[\w@%+=:,./-]+", re.ASCII)
"""Text that needs no quotes, for systemd or for a shell."""


def whole_value(text: str) -> str:
    """Return the value of a setting that takes the rest of its line, and knows no quotes."""
    if text != text.strip() or text.endswith("\\"):
        raise OperationAborted(f"systemd would cut the end off {text!r}. Rename it.")
    return _on_one_line(text)


def word(text: str) -> str:
    """Return one item of a setting that takes a list."""
    escaped = re.sub(r'(["\\])', r"\\\1", _on_one_line(text))
    return escaped if PLAIN.fullmatch(text) else f'"{escaped}"'


def command_line(command: Sequence[str]) -> str:
    """Return the value of `ExecStart=` that passes exactly these arguments."""
    program, *arguments = command
    # systemd expands variables in the program's `argv[0]` but not in its path, so no escape is
    # right for both. It refuses the other characters itself.
    if re.search(r"""["'\\]|\$[${]""", program):
        raise OperationAborted(
            f"systemd cannot start {program}, whose path has a quote, a backslash, $$ or ${{. "
            "Move it to another folder."
        )
    return " ".join([word(program), *(word(each.replace("$", "$$")) for each in arguments)])


def assignment(name: str, value: str) -> str:
    """Return a line of an env file, which systemd and a POSIX shell read alike."""
    if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
        raise OperationAborted(f"{name!r} cannot be the name of an environment variable.")
    # The message leaves the value out, because it may be a secret.
    if not re.sub(r"[\t\n]", "", value).isprintable():
        raise OperationAborted(f"The value of {name} has characters that systemd does not take.")
    escaped = re.sub(r'(["\\`$])', r"\\\1", value)
    return f"{name}={value}" if PLAIN.fullmatch(value) else f'{name}="{escaped}"'


def _on_one_line(text: str) -> str:
    if not text.isprintable():
        raise OperationAborted(f"{text!r} has characters that a unit file cannot hold.")
    return text.replace("%", "%%")
