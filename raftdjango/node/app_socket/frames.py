"""Parses frames from the application socket and validates the commands of proposals.

Copying or decoding a command of tens of megabytes holds the GIL for many milliseconds. The server
therefore parses large frames in a thread, so that the event loop can send heartbeats between the
individual steps.
"""

from __future__ import annotations

from typing import NamedTuple

from raftdjango.formats.entries import MalformedCommand, decode_command
from raftdjango.formats.wire import application_pb2


class ParsedRequest(NamedTuple):
    """A request from an application process, along with any cached validation result."""

    request: application_pb2.Request
    command: bytes
    """The command of a proposal, or b"" for other requests. Use this field rather than
    `request.propose.command`, which copies the bytes on every access."""
    known_error: str | None = None
    """The validation error, if validation has already run and failed."""
    needs_validation: bool = True

    def validation_error(self) -> str | None:
        """Return the reason why the proposal is invalid, or None if the request is valid."""
        if self.needs_validation:
            return _validate_command(self.request.propose.proposal_id, self.command)
        return self.known_error


def parse_frame(frame: bytes) -> ParsedRequest:
    """Parse a frame. Raise `DecodeError` if it is not a request.

    Validation is deferred because it is faster to validate a whole batch of commands together.
    """
    return _with_command(application_pb2.Request.FromString(frame))


def _with_command(request: application_pb2.Request) -> ParsedRequest:
    if request.WhichOneof("body") != "propose":
        return ParsedRequest(request, b"", needs_validation=False)
    return ParsedRequest(request, request.propose.command)


def parse_large_frame(buffer: bytearray, start: int, end: int) -> ParsedRequest:
    """Parse and validate the frame in `buffer[start:end]`, and clear the buffer.

    This function is meant to run in a thread.
    """
    with memoryview(buffer) as view:
        frame = bytes(view[start:end])
    buffer.clear()
    request = application_pb2.Request.FromString(frame)
    del frame  # At most two copies of the command exist at a time.
    parsed = _with_command(request)
    return parsed._replace(known_error=parsed.validation_error(), needs_validation=False)


def _validate_command(proposal_id: bytes, command: bytes) -> str | None:
    """Return the reason why a command is invalid, or None if it is valid.

    A committed entry that cannot be decoded would stop every node, because no node may skip an
    entry. This function therefore decodes the entire command, including its rows, exactly as the
    applier will. `decode_command` caches small commands for the applier.
    """
    try:
        decoded = decode_command(command)
    except MalformedCommand as error:
        return f"The proposal does not contain a valid command. {error}"
    if decoded.proposal_id != proposal_id:
        return "The command's proposal id does not match the id in the request."
    return None
