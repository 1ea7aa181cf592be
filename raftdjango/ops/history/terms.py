"""Tells what happened in raftdjango's own tables as a user knows it: a file, a task, a key."""

from __future__ import annotations

from typing import NamedTuple

from raftdjango.shards.databases import KEYS_TABLE
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE

OUTBOX = "raft_outbox"
TASK_TABLES = (OUTBOX, "raft_queued_task", "raft_worker_lease", "raft_notice")
BOOKKEEPING = frozenset(
    {CHUNK_TABLE, UNUSED_TABLE, *TASK_TABLES, "raft_named_lock", "raft_lock_place", "raft_job_run"}
)
"""Their rows come and go all day. Bringing them back would send a task twice, or block a lock."""


class Term(NamedTuple):
    """What the rows of a table stand for."""

    noun: str
    plural: str
    name_sql: str
    """The name of the row `{row}`."""
    events: tuple[str, ...] = ("INSERT", "UPDATE", "DELETE")


TERMS = {
    FILE_TABLE: Term(
        "file",
        "files",
        "{row}.name || iif({row}.bucket = 'default', '', ' (bucket ' || {row}.bucket || ')')",
    ),
    # Deleting the row only means that the task was sent.
    OUTBOX: Term("task", "tasks", "{row}.task", events=("INSERT",)),
    KEYS_TABLE: Term("shard key", "shard keys", "{row}.[key] || ' in ' || {row}.[database]"),
}
