"""A committed entry with what only applying it has shown: its verdict, and the time of day."""

from __future__ import annotations

from raftdjango.entries.codec import decode_apply_result
from raftdjango.entries.commands import ApplyResultKind
from raftdjango.entries.immutable import immutable


@immutable
class FeedEntry:
    """An entry as the feed and the archive give it."""

    index: int
    term: int
    cluster_ms: int
    """The cluster time that the leader stamped on the entry."""
    time_ms: int
    """The Unix time of the commit, as one node has judged it: see `archive/time_index.py`."""
    command: bytes | None
    """The encoded command, or None for an entry of Raft's own."""
    verdict: bytes = b""
    """The encoded verdict. It is empty if the command is a repeated or expired proposal."""
    rejection: str = ""
    """The reason, if all nodes have rejected the entry. Its command must then not be executed."""

    @property
    def is_applied(self) -> bool:
        """Whether the command took effect at this entry."""
        return (
            bool(self.verdict) and decode_apply_result(self.verdict).kind is ApplyResultKind.APPLIED
        )

    def has_effect_of(self, verdict: bytes) -> bool:
        """Return whether another database's encoded verdict for this entry says the same."""
        return verdict == self.verdict or _effect(verdict) == _effect(self.verdict)


def _effect(data: bytes) -> object:
    """Return a verdict without its message, whose words differ between versions of SQLite."""
    if not data:
        return None
    verdict = decode_apply_result(data)
    return verdict.kind, verdict.row_count, verdict.rows, verdict.first_key, verdict.granted
