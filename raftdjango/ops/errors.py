"""The errors by which an operation tells the operator that it cannot go on."""

from __future__ import annotations


class OperationAborted(Exception):
    """An operation was refused or has failed. The message says why, and what to do next."""


class UsageError(Exception):
    """The arguments of an operation do not go together. Nothing was tried."""
