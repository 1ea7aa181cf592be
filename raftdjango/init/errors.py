"""The exception that stops `init`."""

from __future__ import annotations


class InitError(Exception):
    """The command cannot continue. The message gives the reason and the next step."""
