"""A marker file that keeps a node from using its files while some of them have been set aside.

The file has two lines: the timestamp in the names of the moved files, and the options of the
`raftctl set-aside` command that is moving them.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.data_dir import layout
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from pathlib import Path


class SetAsideMarker(NamedTuple):
    """A `raftctl set-aside` command that has not finished."""

    timestamp: str
    options: str

    @classmethod
    def read(cls, data_dir: Path) -> SetAsideMarker | None:
        """Return the marker, or None if no command is unfinished."""
        try:
            text = (data_dir / layout.SET_ASIDE_MARKER).read_text("utf-8", errors="replace")
        except FileNotFoundError:
            return None
        timestamp, _, options = text.partition("\n")
        return cls(timestamp, options.strip())

    def write(self, data_dir: Path) -> None:
        """Create or replace the marker durably."""
        text = f"{self.timestamp}\n{self.options}\n"
        durable.write_atomically(data_dir / layout.SET_ASIDE_MARKER, text)

    @property
    def advice(self) -> str:
        """The error message for anything that would use the remaining files."""
        return (
            "This machine's files are incomplete, because a command was interrupted while it was "
            f"moving them. To finish, {instruction('set-aside', *shlex.split(self.options))}."
        )
