"""Keeps the chunks of `ReplicatedStorage` in line with the files that an undo writes.

The plan treats a file as an ordinary row. The chunks follow the rules in `storage/tables.py`.
Purged chunks are uploaded again as unused content, so they are invisible until the file's row
returns, and are purged again if it never does. The content of a removed file becomes unused, so a
download that is in progress can finish.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections
from django.utils.translation import gettext

from raftdjango.ops.missing_rows.writing import batch_bytes_max, has_all_chunks
from raftdjango.ops.undo.rows import Action
from raftdjango.storage.bucket import TRANSACTION_BYTES
from raftdjango.storage.tables import (
    CHUNK_TABLE,
    FILE_TABLE,
    UNUSED_RETENTION_S,
    UNUSED_TABLE,
    display_name,
    now,
)
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.ops.undo.plan import UndoPlan
    from raftdjango.ops.undo.rows import Row, Values
    from raftdjango.utils.files.progress import ProgressCallback

    Chunk = tuple[str, int, bytes]


def upload_purged_chunks(plan: UndoPlan, progress: Callable[[str], ProgressCallback]) -> None:
    """Write the chunks that the plan's files no longer have."""
    for alias in plan.aliases:
        sizes = _incomplete_contents(plan, alias)
        if not sizes:
            continue
        report = progress(gettext("Writing the files"))
        chunks = ((content, *chunk) for content in sizes for chunk in plan.chunks(alias, content))
        total_bytes = sum(sizes.values())
        written_bytes = 0
        for batch, size in _batches(chunks, min(TRANSACTION_BYTES, batch_bytes_max(alias))):
            atomic_retry(alias)(_add_unused_chunks)(alias, batch)
            written_bytes += size
            report(written_bytes, total_bytes)


def _incomplete_contents(plan: UndoPlan, alias: str) -> dict[str, int]:
    """Return the size of each returning file that has lost chunks, keyed by its content id."""
    rows = (row for row in plan.rows(FILE_TABLE) if row.id.alias == alias and not row.conflict)
    with connections[alias].cursor() as cursor:
        return {
            file["content"]: file["size"]
            for file in filter(None, map(_earlier_file, rows))
            if not has_all_chunks(cursor, file["content"], file["size"])
        }


def _earlier_file(row: Row) -> Values | None:
    """Return the whole row of the file as the undo leaves it, or None if the undo removes it."""
    return None if row.before is None else {**(row.now or {}), **row.before}


def _batches(chunks: Iterable[Chunk], bytes_max: int) -> Iterator[tuple[list[Chunk], int]]:
    batch: list[Chunk] = []
    size = 0
    for chunk in chunks:
        if batch and size + len(chunk[2]) > bytes_max:
            yield batch, size
            batch = []
            size = 0
        batch.append(chunk)
        size += len(chunk[2])
    yield batch, size


def _add_unused_chunks(alias: str, chunks: list[Chunk]) -> None:
    with connections[alias].cursor() as cursor:
        for content in {content for content, _, _ in chunks}:
            _mark_unused(cursor, content)
        cursor.executemany(f"INSERT OR IGNORE INTO {CHUNK_TABLE} VALUES (%s, %s, %s)", chunks)


def _mark_unused(cursor: Any, content: str) -> None:
    sql = f"INSERT OR REPLACE INTO {UNUSED_TABLE} VALUES (%s, NULL, %s)"
    cursor.execute(sql, [content, now() + UNUSED_RETENTION_S])


def exchange_contents(cursor: Any, rows: Iterable[Row]) -> None:
    """Record which contents are in use. Call this in the transaction that writes the rows."""
    for row in rows:
        if row.id.table == FILE_TABLE:
            _exchange_content(cursor, row)


def _exchange_content(cursor: Any, row: Row) -> None:
    if row.now and row.action is not Action.RESTORE:
        _mark_unused(cursor, row.now["content"])
    if file := _earlier_file(row):
        if not has_all_chunks(cursor, file["content"], file["size"]):
            raise DatabaseError(
                gettext("Some chunks of the file %(name)s were purged in the meantime.")
                % {"name": display_name(file["bucket"], file["name"])}
            )
        cursor.execute(f"DELETE FROM {UNUSED_TABLE} WHERE content = %s", [file["content"]])
