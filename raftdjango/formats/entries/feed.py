"""A committed entry together with its apply result and wall-clock time."""

from __future__ import annotations

from raftdjango.formats.entries.codec import decode_apply_result
from raftdjango.formats.entries.commands import ApplyResultKind
from raftdjango.formats.entries.immutable import immutable


@immutable
class FeedEntry:
    """An entry as provided by the feed and the archive."""

    index: int
    term: int
    cluster_ms: int
    """The cluster time that the leader stamped on the entry."""
    time_ms: int
    """The Unix time of the commit, as estimated by one node (see `archive/time_index.py`)."""
    command: bytes | None
    """The encoded command, or None for Raft's internal entries."""
    apply_result: bytes = b""
    """The encoded apply result. It is empty if the proposal is a duplicate or has expired."""
    rejection: str = ""
    """The reason for rejecting the entry, if any. A rejected command must never be executed."""

    @property
    def is_applied(self) -> bool:
        """Whether this entry's command was applied successfully."""
        if not self.apply_result:
            return False
        return decode_apply_result(self.apply_result).kind is ApplyResultKind.APPLIED

    def has_same_effect(self, apply_result: bytes) -> bool:
        """Return whether an encoded apply result from another database matches this entry's."""
        return apply_result == self.apply_result or _effect(apply_result) == _effect(
            self.apply_result
        )


def _effect(data: bytes) -> object:
    """Return the fields of an encoded apply result that describe its effect.

    The message is excluded because its wording varies between SQLite versions.
    """
    if not data:
        return None
    result = decode_apply_result(data)
    return (
        result.kind,
        result.row_count,
        result.rows,
        result.first_key,
        result.granted,
    )
