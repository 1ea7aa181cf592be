"""The token of a `CommitUncertain` error, which identifies a proposal with an unknown outcome."""

from __future__ import annotations

import re
from typing import NamedTuple

_TOKEN = re.compile(r"([0-9a-f]+)-([0-9]+)-([0-9a-f]*)-(.+)", re.DOTALL)


class CommitToken(NamedTuple):
    """The information needed to look up a proposal's outcome from any machine in the cluster."""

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
        """Parse the string form of a token. Raise `ValueError` if it is invalid."""
        match = _TOKEN.fullmatch(token) if isinstance(token, str) else None
        if match is None:
            raise ValueError(f"{token!r} is not a valid CommitUncertain token.")
        proposal_id, expires_at_ms, cluster_id, alias = match.groups()
        return cls(alias, bytes.fromhex(proposal_id), int(expires_at_ms), bytes.fromhex(cluster_id))
