"""The error for bytes that are no command or verdict."""

from __future__ import annotations

from typing import Any


class MalformedCommand(ValueError):
    """The bytes are no command or verdict that this version understands."""


class EnvironmentFault(Exception):
    """This node cannot apply an entry for a reason of its own.  It must stop, never skip."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.applied: list[Any] = []
        """What the same call had applied and committed before."""
