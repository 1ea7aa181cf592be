"""The error that decoding a log entry raises."""

from __future__ import annotations


class MalformedCommand(ValueError):
    """The bytes are not a command or verdict that this release understands."""
