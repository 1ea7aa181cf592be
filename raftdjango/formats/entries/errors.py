"""The error raised when a log entry cannot be decoded."""

from __future__ import annotations


class MalformedCommand(ValueError):
    """Raised when data is not a command or apply result that this release can decode."""
