"""Converts channel messages to and from MessagePack."""

from __future__ import annotations

from typing import Any

import msgpack  # type: ignore[import-untyped]
from channels.exceptions import MessageTooLarge

MESSAGE_BYTES_MAX = 3 * 1024 * 1024
"""The specification requires support for 1 MB of JSON. As MessagePack, floats can be larger."""


def encode(message: dict[str, Any]) -> bytes:
    """Return the encoded message, or raise `TypeError` or `MessageTooLarge`."""
    if not isinstance(message, dict):
        raise TypeError(f"A channel message must be a dict, not {type(message).__name__}.")
    try:
        payload: bytes = msgpack.packb(message)
        # Some values, such as a tuple used as a key, can be encoded but not decoded. The sender
        # should get that error rather than every receiver.
        decode(payload)
    except (TypeError, ValueError, OverflowError) as error:
        raise TypeError(
            f"The channel message cannot be serialized: {error}. Use only dicts, lists, strings, "
            "bytes, 64-bit integers, floats, booleans and None."
        ) from error
    if len(payload) > MESSAGE_BYTES_MAX:
        raise MessageTooLarge(
            f"The channel message has {len(payload):,} bytes, but the limit is "
            f"{MESSAGE_BYTES_MAX:,}. Store the data in a model or a file, and send its key instead."
        )
    return payload


def decode(payload: bytes) -> dict[str, Any]:
    """Return a new copy of an encoded message."""
    message: dict[str, Any] = msgpack.unpackb(payload, strict_map_key=False)
    return message
