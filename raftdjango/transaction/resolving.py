"""`resolve()`: finds out, in any process, whether a write that raised `CommitUncertain` was
applied.
"""

from __future__ import annotations

from django.db import connections

from raftdjango.client.uncertain import Uncertain


def resolve(token: str, timeout_s: float = 30.0) -> bool | None:
    """Return True if the write was applied, False if it never will be, and None if still unknown.

    `token` is that of the `CommitUncertain`, from any process or machine of the cluster. A
    malformed token, or one of another cluster, raises `ValueError`.
    """
    uncertain = Uncertain.parse(token)
    replication = getattr(connections[uncertain.alias], "replication", None)
    if replication is None:
        raise ValueError(
            f"The token names the database {uncertain.alias!r}, which is not replicated here."
        )
    made: bool | None = replication.client.resolve(uncertain, timeout_s=timeout_s)
    return made
