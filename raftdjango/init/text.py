"""Formats the lines that `init` adds, and appends them without altering any existing bytes."""

from __future__ import annotations

import difflib
import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.ops.user_files import declared_encoding, decode_for_git_or_docker
from raftdjango.utils.files.ignore_rules import split_lines

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path


class Expression(str):
    """Python source code that is written without quotes."""

    __slots__ = ()


def format_arguments(arguments: Mapping[str, object]) -> list[str]:
    """Return the source code of each keyword argument."""
    return [f"{name}={literal(value)}" for name, value in arguments.items()]


def literal(value: object) -> str:
    """Return the source code for a value, with the double quotes that formatters prefer."""
    if value is None or isinstance(value, bool | Expression):
        return str(value)
    return json.dumps(value, ensure_ascii=False)


def read_if_exists(path: Path) -> bytes | None:
    return path.read_bytes() if path.exists() else None


@dataclass(frozen=True)
class Edit:
    """The planned contents of a file."""

    path: Path
    old: bytes | None
    """The contents when the plan was made, or None for a new file."""
    new: bytes

    @classmethod
    def of(cls, path: Path) -> Edit:
        """Return an edit that changes nothing yet."""
        old = read_if_exists(path)
        return cls(path, old, old or b"")

    def append(self, lines: Sequence[str]) -> Edit:
        """Return this edit with more lines, in the file's encoding and with its line endings."""
        text = "".join(f"{line}\n" for line in lines)
        if self.new:
            text = ("\n" if self.new.endswith(b"\n") else "\n\n") + text
        if b"\r\n" in self.new:
            text = text.replace("\n", "\r\n")
        if self.path.suffix == ".py":
            # Unencodable characters occur only in strings, where an escape is equivalent.
            added = text.encode(declared_encoding(self.new), "backslashreplace")
        else:
            added = text.encode(errors="surrogateescape")
        return replace(self, new=self.new + added)

    def lines(self) -> list[str]:
        """Return the lines of an ignore file. Raise `OperationAborted` if its tool cannot."""
        return split_lines(decode_for_git_or_docker(self.new, self.path))

    def added_text(self) -> str:
        """Return the appended lines."""
        return "\n".join(self._lines(self.new.removeprefix(self.old or b""))).strip()

    def diff(self, name: str) -> str:
        """Return a unified diff. It has no context lines, because they might contain secrets."""
        old_name = "/dev/null" if self.old is None else name
        old, new = self._lines(self.old or b""), self._lines(self.new)
        return "\n".join(difflib.unified_diff(old, new, old_name, name, n=0, lineterm=""))

    def _lines(self, content: bytes) -> list[str]:
        return content.decode(declared_encoding(self.new), "surrogateescape").splitlines()
