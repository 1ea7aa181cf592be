"""Downloads another node's copy of the database, and puts it in the place of this node's.

The copy goes into the database file in one transaction, because workers may have that file open. A
damaged file is moved away first, and a new one takes the copy.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.applier import open_database, remove_database
from raftdjango.applier.restoring import copy_into
from raftdjango.client.damage_report import drop_damage_report
from raftdjango.files.space import shortage
from raftdjango.files.transfer import IncomingFile
from raftdjango.node.database.aside import is_lost, set_database_aside
from raftdjango.node.database.damage import file_identities
from raftdjango.node.link.calls import GetChunk, GetCopy
from raftdjango.node.link.client import CallFailed
from raftdjango.node.tasks import back_off, offload
from raftdjango.sql.integrity import may_be_damage

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.link.remote import Callee
    from raftdjango.wire.peer_pb2 import CopyPart

logger = logging.getLogger("raftdjango.node")

ASK_AGAIN_S = 0.05, 0.5
"""The first and the longest pause between two requests while the other node makes its copy."""
PROGRESS_S = 5.0
LOCK_WAIT_S = 2.0
"""How long to wait for SQLite's write lock, in addition to the time that workers have to yield."""


def copy_path(context: Context) -> Path:
    """Return where a downloaded copy waits until it is installed."""
    return context.folder / "copy.taken"


async def await_copy(context: Context, node: Callee, index_min: int) -> CopyPart:
    """Have a node make a copy as of `index_min` or later, and return its description."""
    await offload(remove_database, copy_path(context))  # A broken download may take up room.
    pauses = back_off(*ASK_AGAIN_S)
    while not (head := await node.call(GetCopy(index_min))).name:
        await asyncio.sleep(next(pauses))
    return head


def lack_of_room(context: Context, head: CopyPart) -> str:
    """Say if the copy does not fit twice: as a file, and on its way into the database."""
    why = shortage(context.folders, 2 * head.size, 1)
    return why and f"copy of {head.size >> 20} MiB has to wait for room: {why}"


async def download(context: Context, node: Callee, head: CopyPart) -> None:
    """Fetch the copy that a node has described, or raise `OSError`."""
    file, logged_at = IncomingFile(copy_path(context), head.size, head.digest), time.monotonic()
    while not file.is_complete:
        if not (data := (await node.call(GetChunk(head.name, file.received))).data):
            raise CallFailed("malformed", "it ends too early")
        await offload(file.add, data)
        if time.monotonic() - logged_at > PROGRESS_S:
            logged_at = time.monotonic()
            logger.info(
                "%d of %d MiB of the database are here", file.received >> 20, head.size >> 20
            )


def install(context: Context) -> Path | None:
    """Replace the closed database with the copy, and return where a damaged one is kept.

    This blocks. It raises `Locked` if another program keeps SQLite's write lock, and may be called
    again after any error.
    """
    database, kept = context.database.resolve(), None
    # A file that is only empty stays, since workers that started with the node have it open.
    has_leftovers = is_lost(database) and any([*file_identities(database).values()][1:])
    if is_set_aside := bool(context.damage) or has_leftovers:
        kept, context.damage = set_database_aside(database), ""
    try:
        _copy_in(context)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if is_set_aside or not may_be_damage(error):
            raise
        kept = set_database_aside(database)
        _copy_in(context)
    drop_damage_report(context.folder)
    return kept


def _copy_in(context: Context) -> None:
    source = sqlite3.connect(f"{copy_path(context).as_uri()}?immutable=1", uri=True)
    with closing(source), closing(open_database(context.database)) as target:
        # The copy must be durable, since a member's log lacks these entries. A peer could send them
        # again only as the leader, and may need this node's vote to become that.
        copy_into(target, source, context.settings.lock_yield_ms / 1000 + LOCK_WAIT_S)
