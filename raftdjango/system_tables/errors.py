"""Defines the error that stops a node from using its database."""

from __future__ import annotations

from typing import Any


class EnvironmentFault(Exception):
    """This node cannot apply an entry, for a reason local to its machine.

    The node must stop applying. It must never skip the entry.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.applied: list[Any] = []
        """The results of the entries that the failed call had already committed."""
