"""The error by which every operation tells the operator that it cannot go on."""

from __future__ import annotations


class CommandRefused(Exception):
    """An operation was refused or has failed. The message says why, and what to do next."""
