"""Corrupts a node's files as a faulty disk or a careless operator would."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from raftcore.storage.segment import FRAME_OVERHEAD_BYTES, HEADER_BYTES, decode_header, read_frame
from raftdjango.node.raft.watermarks import read_watermarks

PAGE_BYTES = 4096
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
GARBAGE = b"\xde\xad" * (PAGE_BYTES // 2)


def write_at(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def flip_bit(path: Path, offset: int, bit: int = 0) -> None:
    write_at(path, offset, bytes([path.read_bytes()[offset] ^ 1 << bit]))


def beside(database: Path, end: str) -> Path:
    return database.with_name(database.name + end)


def root_page(database: Path, name: str) -> int:
    """Return the number of the first page of a table or an index."""
    with closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
        query = "SELECT rootpage FROM sqlite_master WHERE name = ?"
        return int(connection.execute(query, (name,)).fetchone()[0])


def checkpoint(database: Path) -> None:
    """Checkpoint the `-wal` into the database file of a node that is down."""
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA wal_checkpoint")


def overwrite_page(database: Path, number: int, data: bytes = GARBAGE) -> None:
    """Overwrite the start of a page, in the database file and in all of its `-wal` frames."""
    if database.stat().st_size >= number * PAGE_BYTES:
        write_at(database, (number - 1) * PAGE_BYTES, data)
    wal = beside(database, "-wal")
    content = wal.read_bytes() if wal.exists() else b""
    for at in range(WAL_HEADER_BYTES, len(content), FRAME_HEADER_BYTES + PAGE_BYTES):
        if int.from_bytes(content[at : at + 4]) == number:
            write_at(wal, at + FRAME_HEADER_BYTES, data)


def overwrite_root(database: Path, table_or_index: str) -> None:
    overwrite_page(database, root_page(database, table_or_index))


def records(log: Path) -> tuple[Path, list[int]]:
    """Return the newest non-empty segment and the offsets of all its record boundaries."""
    for path in sorted(log.glob("*.wal"), reverse=True):
        content = path.read_bytes()
        offsets = [HEADER_BYTES]
        if (header := decode_header(content)) is None:
            continue
        while frame := read_frame(content, offsets[-1], header.seal):
            offsets.append(offsets[-1] + FRAME_OVERHEAD_BYTES + len(frame[0]))
        if len(offsets) > 1:
            return path, offsets
    raise LookupError(f"{log} has no records")


def truncate(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)


def drop_unacknowledged(log: Path) -> None:
    """Zero the records after the node's log watermark.

    A kill can come between a write and the update of the watermark. The node has not acknowledged
    that write, so corrupting it loses nothing and triggers no healing.
    """
    marked = read_watermarks(log.parent).log_position
    while True:
        path, offsets = records(log)
        if (int(path.stem), offsets[-1]) <= marked:
            return
        write_at(path, offsets[-2], bytes(offsets[-1] - offsets[-2]))


def flip_a_bit_in_the_middle(log: Path) -> None:
    path, offsets = records(log)
    flip_bit(path, offsets[(len(offsets) - 1) // 2] + FRAME_OVERHEAD_BYTES)


def flip_a_bit_in_the_last_record(log: Path) -> None:
    path, offsets = records(log)
    flip_bit(path, offsets[-1] - 2)


def flip_a_bit_in_the_header(log: Path) -> None:
    flip_bit(records(log)[0], 14)


def cut_at_a_record(log: Path) -> None:
    path, offsets = records(log)
    truncate(path, offsets[-2])


def cut_inside_a_record(log: Path) -> None:
    path, offsets = records(log)
    truncate(path, offsets[-1] - 3)


def zero_the_last_record(log: Path) -> None:
    """Put the log in the state that a crash just before its last write would have caused."""
    path, offsets = records(log)
    write_at(path, offsets[-2], bytes(offsets[-1] - offsets[-2]))


def remove_a_segment(log: Path) -> None:
    records(log)[0].unlink()


def remove_all_segments(log: Path) -> None:
    for path in log.iterdir():
        path.unlink()


def flip_a_bit_in_the_identity(log: Path) -> None:
    path = log.parent / "identity.json"
    flip_bit(path, path.read_bytes().index(b'"incarnation": "') + 20)


def remove_the_identity(log: Path) -> None:
    (log.parent / "identity.json").unlink()


OF_THE_LOG = (
    flip_a_bit_in_the_middle,
    flip_a_bit_in_the_last_record,
    flip_a_bit_in_the_header,
    cut_at_a_record,
    cut_inside_a_record,
    zero_the_last_record,
    remove_a_segment,
    remove_all_segments,
    flip_a_bit_in_the_identity,
    remove_the_identity,
)
"""Functions that corrupt the log of a stopped node. Each takes the log directory."""
