"""Defines the applier's input and output: a committed log entry and the result of applying it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries.immutable import immutable

if TYPE_CHECKING:
    from raftdjango.formats.entries import ApplyResult


@immutable
class LogEntry:
    """A committed log entry."""

    index: int
    term: int
    time_ms: int
    """The cluster time that the leader stamped on the entry."""
    command: bytes | None
    """The encoded command, or None for an internal Raft entry, which only advances the index."""


@immutable
class Applied:
    """The result of applying one entry.

    `proposal_id` and `result` are None if the entry has no command.
    """

    index: int
    proposal_id: bytes | None
    result: ApplyResult | None
    time_ms: int
    recorded: bytes = b""
    """The encoded apply result as stored. Empty for a duplicate or expired proposal."""
