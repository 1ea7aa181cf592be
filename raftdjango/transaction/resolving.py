"""Provides `resolve()`, which determines the outcome of a write that raised `CommitUncertain`."""

from __future__ import annotations

from raftdjango.exceptions import resolve_token


def resolve(token: str, timeout_s: float = 30.0) -> bool | None:
    """Return True if the write was applied, False if it never will be, or None if still unknown.

    `token` is the `token` attribute of a `CommitUncertain` exception, which may have been raised in
    any process on any machine in the cluster. Raise `ValueError` if the token is malformed or
    belongs to a different cluster.
    """
    return resolve_token(token, timeout_s)
