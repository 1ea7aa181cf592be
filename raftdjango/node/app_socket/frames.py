"""Parses a worker's frame into a request, and validates the command of a proposal.

Copying or decoding a command of tens of megabytes holds the GIL for many milliseconds. So the
server parses large frames in a thread, where the event loop can send heartbeats between the steps.
"""

from __future__ import annotations

from typing import NamedTuple

from raftdjango.entries import MalformedCommand, decode_command
from raftdjango.wire import application_pb2


class ParsedRequest(NamedTuple):
    """A parsed request. Use `command`, because `request` copies the bytes on every access."""

    request: application_pb2.Request
    command: bytes
    """The command of a proposal. Empty for other requests."""
    known_fault: str | None
    """The result of `fault`, or None if the command has not been validated yet."""

    def fault(self) -> str:
        """Return why the proposal is invalid. Return an empty string for any valid request."""
        if self.known_fault is None:
            return _find_fault(self.request.propose.proposal_id, self.command)
        return self.known_fault


def parse_frame(frame: bytes) -> ParsedRequest:
    """Parse a frame, or raise `DecodeError`.

    The command is validated later, because that is faster for a whole batch in a row.
    """
    request = application_pb2.Request.FromString(frame)
    if request.WhichOneof("body") != "propose":
        return ParsedRequest(request, b"", "")
    return ParsedRequest(request, request.propose.command, None)


def parse_large_frame(buffer: bytearray, start: int, end: int) -> ParsedRequest:
    """Parse and validate the frame in `buffer[start:end]`, and clear the buffer. For a thread."""
    with memoryview(buffer) as view:
        frame = bytes(view[start:end])
    buffer.clear()
    parsed = parse_frame(frame)
    return parsed._replace(known_fault=parsed.fault())


def _find_fault(proposal_id: bytes, command: bytes) -> str:
    """Return why no node could apply the command, or an empty string if all can.

    A committed entry that cannot be decoded would stop every node, because none may skip it. So the
    whole command is decoded here, rows included, as the applier will decode it. `decode_command`
    caches small commands for the applier.
    """
    try:
        decoded = decode_command(command)
    except MalformedCommand as error:
        return f"this is no command that can be applied: {error}"
    return "" if decoded.proposal_id == proposal_id else "this is no command of that id"
