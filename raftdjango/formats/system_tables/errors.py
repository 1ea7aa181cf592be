"""The error that stops a node from using its database."""

from __future__ import annotations

from typing import Any


class EnvironmentFault(Exception):
    """Raised when a node cannot apply an entry for a reason that is specific to its machine.

    The node must stop applying entries. Skipping the entry would make its database diverge.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.applied: list[Any] = []
        """The results of the entries that were committed before the failure."""
