"""Tests of encoding and decoding chunks and receipts."""

from __future__ import annotations

import ast
from dataclasses import replace
from pathlib import Path

import pytest

from raftcore import Malformed
from raftcore.codec import NUMBER_MAX, encode_message
from raftcore.messages import TimeoutNow
from raftcore.snapshot_stream import (
    Receipt,
    Verdict,
    chunk,
    decode_chunk,
    decode_receipt,
    encode_chunk,
    encode_receipt,
)
from raftcore.snapshot_stream import stream_pb2 as pb
from tests.raftcore.snapshot_stream.ends import CONTENT, message
from tests.raftcore.snapshot_stream.ends import chunk as some_chunk

CHUNK = some_chunk(message(), 900, CONTENT[900:])
RECEIPT = Receipt("n2", 5, 1, 50, Verdict.MORE, 900)


def test_chunks_and_receipts_round_trip() -> None:
    assert decode_chunk(encode_chunk(CHUNK)) == CHUNK
    for verdict in Verdict:
        receipt = replace(RECEIPT, verdict=verdict)
        assert decode_receipt(encode_receipt(receipt)) == receipt


def test_chunk_with_any_flipped_bit_is_malformed() -> None:
    whole = encode_chunk(CHUNK)
    for position in range(len(whole)):
        for flip in (0x01, 0x80):
            changed = bytearray(whole)
            changed[position] ^= flip
            with pytest.raises(Malformed):
                decode_chunk(bytes(changed))


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        (replace(CHUNK, offset=901), "beyond the end of the snapshot"),
        (replace(CHUNK, sha256=b"short"), "valid SHA-256 digest"),
    ],
)
def test_chunk_with_invalid_offset_or_digest_is_malformed(wrong, reason: str) -> None:
    with pytest.raises(Malformed, match=reason):
        decode_chunk(encode_chunk(wrong))


def test_a_chunk_of_another_message_is_malformed() -> None:
    other = encode_message(TimeoutNow(5, "n1"))
    crc = chunk._crc(other, bytes(32), 0, b"")
    data = pb.Chunk(message=other, sha256=bytes(32), crc=crc).SerializeToString()
    with pytest.raises(Malformed, match="not contain a Snapshot"):
        decode_chunk(data)


@pytest.mark.parametrize("decode", [decode_chunk, decode_receipt])
def test_invalid_protobuf_is_malformed(decode) -> None:
    with pytest.raises(Malformed, match="not a "):
        decode(b"\xff\xff")


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"follower": ""}, "valid node id"),
        ({"follower": "n" * 256}, "valid node id"),
        ({"verdict": 0}, "unknown result code"),
        ({"verdict": 6}, "unknown result code"),
        ({"term": NUMBER_MAX + 1}, "range"),
        ({"offset": NUMBER_MAX + 1}, "range"),
    ],
)
def test_receipt_with_invalid_field_is_malformed(wrong: dict[str, object], reason: str) -> None:
    fields = {"follower": "n2", "verdict": 1, **wrong}
    with pytest.raises(Malformed, match=reason):
        decode_receipt(pb.Receipt(**fields).SerializeToString())


MODULES = sorted(Path(chunk.__file__).parent.glob("*.py"))
ALLOWED = {"__future__", "dataclasses", "enum", "google", "hashlib", "raftcore", "typing", "zlib"}


@pytest.mark.parametrize("path", MODULES, ids=lambda path: path.name)
def test_snapshot_stream_imports_only_allowed_modules(path: Path) -> None:
    for node in ast.walk(ast.parse(path.read_text())):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [node.module or ""]
        assert {name.partition(".")[0] for name in names} <= ALLOWED, names
