"""The errors of decoding and applying log entries."""

from __future__ import annotations

from typing import Any


class MalformedCommand(ValueError):
    """The bytes are not a command or verdict that this release understands."""


class EnvironmentFault(Exception):
    """A local problem keeps this node from applying an entry. It must stop and not skip it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.applied: list[Any] = []
        """The results of the entries that the same call had committed before the error."""
