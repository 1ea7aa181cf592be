"""`resolve()`: finds out whether a write that raised `CommitUncertain` was applied."""

from __future__ import annotations

from raftdjango.exceptions import resolve_token


def resolve(token: str, timeout_s: float = 30.0) -> bool | None:
    """Return True if the write was applied, False if it never will be, and None if still unknown.

    `token` is that of the `CommitUncertain`, from any process or machine of the cluster. A
    malformed token, or one of another cluster, raises `ValueError`.
    """
    return resolve_token(token, timeout_s)
