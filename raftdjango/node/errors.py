"""The errors that keep a raftnode from starting. Their messages are written for the operator."""

from __future__ import annotations


class StartRefused(Exception):
    """The raftnode cannot start. The message says what is wrong and what to do about it."""


class DatabaseIncomplete(StartRefused):
    """Entries are missing between the database's applied index and the first entry of the log."""

    def __init__(self, text: str, index_min: int) -> None:
        super().__init__(text)
        self.index_min = index_min
        """The oldest applied index from which the log can continue a database."""
