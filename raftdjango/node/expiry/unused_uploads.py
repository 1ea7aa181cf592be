"""Purges the chunks of deleted uploads if no application process does.

`ReplicatedStorage` purges expired chunks only before it saves or deletes another file, which a
quiet site may never do. The raftnode cannot use Django's connections, so it builds the equivalent
write-set itself. `storage/tables.py` defines the tables and the rules.

Every member tries. A write-set takes effect only if the tables have not changed since they were
read, so concurrent purges are harmless.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindDelete,
    Command,
    Delete,
    Reads,
    Table,
    Update,
    WriteSet,
    encode_command,
)
from raftdjango.formats.entries.commands import EXACT_FORMAT_VERSION
from raftdjango.formats.entries.rows import row_digest
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.node.archiving.clock import unix_ms
from raftdjango.node.context import Component
from raftdjango.node.problems import Blocks
from raftdjango.node.raft.proposals.pending import INTERNAL_TIMEOUT_S, RequestFailure
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.formats.entries import Operation, Row
    from raftdjango.node.applier import Applied
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

CHECK_INTERVAL_S = 600.0
PAUSE_S = 0.1
"""The pause between two write-sets, which leaves the applier to the site's own writes."""
CHUNKS_MAX = 32
"""Maximum number of chunks that one write-set deletes."""
FILE_TABLE = "raft_file"
CHUNKS = Table("raft_file_piece", ("content", "start", "data"), (0, 1))
UNUSED = Table("raft_file_unused", ("content", "size", "clear_after"), (0,))


class UnusedUploads(Component):
    """Purges the expired chunks in one group's database."""

    def __init__(self, state: GroupState, proposals: Proposals) -> None:
        self._state = state
        self._proposals = proposals

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            try:
                while await self._purge_batch():
                    await asyncio.sleep(PAUSE_S)
            except (sqlite3.Error, UnicodeDecodeError, EnvironmentFault) as error:
                logger.warning(
                    "Group %s: The data of deleted uploads could not be purged (%s). The node will "
                    "try again.",
                    self._state.name,
                    error,
                )

    async def _purge_batch(self) -> bool:
        """Return whether a batch was purged, so that there may be more."""
        state = self._state
        is_unfit = state.problems.blocking(Blocks.ARCHIVE | Blocks.READINESS)
        if is_unfit or state.format_version < EXACT_FORMAT_VERSION:
            return False
        write_set = await offload(_plan_purge, state.database, unix_ms() / 1000)
        if write_set is None:
            return False
        result = await self._propose(write_set)
        if isinstance(result, RequestFailure) or result.result is None:
            return False
        return result.result.kind is ApplyResultKind.APPLIED

    async def _propose(self, write_set: WriteSet) -> Applied | RequestFailure:
        # Unlike `submit_internal()`, set an expiry time, or the outcome would be stored forever.
        expires_at_ms = self._state.cluster_time_ms() + int(1000 * INTERNAL_TIMEOUT_S)
        command = Command(proposal_ids.next(), expires_at_ms, write_set)
        results: asyncio.Queue[Applied | RequestFailure] = asyncio.Queue()
        self._proposals.submit(
            command.proposal_id,
            encode_command(command),
            deadline=self._state.now() + INTERNAL_TIMEOUT_S,
            on_settled=results.put_nowait,
        )
        return await results.get()


def _plan_purge(database: Path, now: float) -> WriteSet | None:
    """Return a write-set that deletes some expired chunks, or None if there are none."""
    with closing(connect_read_only(database)) as connection:
        connection.execute("BEGIN")
        state = read_state(connection)
        tables = (FILE_TABLE, CHUNKS.name, UNUSED.name)
        if state is None or not all(has_table(connection, table) for table in tables):
            return None
        expired = connection.execute(
            "SELECT content, size, clear_after FROM raft_file_unused WHERE clear_after < ? "
            "ORDER BY clear_after LIMIT ?",
            (now, CHUNKS_MAX),
        ).fetchall()
        operations = tuple(_purge_operations(connection, expired))
    if not operations:
        return None
    return WriteSet(state.schema_version, operations, reads=Reads(state.applied_index, tables, ()))


def _purge_operations(connection: sqlite3.Connection, expired: list[Row]) -> Iterator[Operation]:
    chunk_budget = CHUNKS_MAX
    for row in expired:
        key = UNUSED.key_of(row)
        # `restore --missing-rows` can restore a file while its content is marked as unused.
        chunks = connection.execute(
            "SELECT content, start FROM raft_file_piece WHERE content = :content "
            "AND NOT EXISTS (SELECT 1 FROM raft_file WHERE content = :content) "
            "ORDER BY start LIMIT :count",
            {"content": key[0], "count": chunk_budget},
        ).fetchall()
        if chunks:
            yield BlindDelete(CHUNKS, tuple(chunks))
        chunk_budget -= len(chunks)
        if not chunk_budget:
            # The content may be only partly purged, so a stalled upload must not resume.
            yield Update(UNUSED, key, row_digest(row), ((UNUSED.columns.index("size"), None),))
            return
        yield Delete(UNUSED, key, row_digest(row))
