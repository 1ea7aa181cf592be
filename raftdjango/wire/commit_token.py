"""The token of a `CommitUncertain`, which identifies a proposal whose outcome is unknown."""

from __future__ import annotations

import re
from typing import NamedTuple

_TOKEN = re.compile(r"([0-9a-f]+)-([0-9]+)-([0-9a-f]*)-(.+)", re.DOTALL)


class CommitToken(NamedTuple):
    """All that any machine of the cluster needs to look up a proposal's outcome."""

    alias: str
    proposal_id: bytes
    expires_at_ms: int
    cluster_id: bytes = b""
    """The id of the cluster, or empty if it is unknown."""

    def __str__(self) -> str:
        cluster = self.cluster_id.hex()
        return f"{self.proposal_id.hex()}-{self.expires_at_ms}-{cluster}-{self.alias}"

    @classmethod
    def parse(cls, token: str) -> CommitToken:
        """Parse a token that `str()` has produced, or raise `ValueError`."""
        match = _TOKEN.fullmatch(token) if isinstance(token, str) else None
        if match is None:
            raise ValueError(f"{token!r} is not the token of a CommitUncertain.")
        proposal_id, expires_at_ms, cluster_id, alias = match.groups()
        return cls(alias, bytes.fromhex(proposal_id), int(expires_at_ms), bytes.fromhex(cluster_id))
