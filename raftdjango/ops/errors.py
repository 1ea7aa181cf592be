"""The exceptions that an operation raises when it cannot continue."""

from __future__ import annotations

EXIT_FAILED = 1
EXIT_NOT_ATTEMPTED = 2
EXIT_INTERRUPTED = 130


class OperationAborted(Exception):
    """An operation was rejected or has failed. The message gives the reason and the next step."""


class OutOfSpace(OperationAborted):
    """An operation failed because a disk is full, so another backup or option would not help."""


class RestoreUncertain(OperationAborted):
    """A restore was proposed but not confirmed, so it may have replaced the database."""


class UsageError(Exception):
    """An operation was not started because its arguments are incompatible with each other."""
