"""Rejects a migration before it is proposed, if applying it would fill the disk of any member.

A committed entry cannot be taken back, and all members need the same space for it, so it would stop
the whole cluster. `footprint.py` estimates the need, and the members report their free space.

* The check covers everything in `migrate`, and the schema changes and flushes outside of it.
* The reserve for recovery must stay free.
* A small change is never rejected, and a member that is down is not considered.
* The estimate reads whole tables, so it is skipped if all disks have the recommended free space.
"""

from __future__ import annotations

import math
import shutil
import sqlite3
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.sqlite3 import footprint
from raftdjango.conf import get_settings
from raftdjango.exceptions import NotEnoughSpace
from raftdjango.formats.sql.classify import StatementKind
from raftdjango.formats.sql.schema import database_path
from raftdjango.formats.wire.status import MemberState
from raftdjango.utils.files.space import bytes_to_keep_free, recovery_reserve_bytes
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.formats.entries import Operation

_MIB = 1 << 20
SMALL_BYTES = 8 * _MIB
"""A change that needs no more than this is never rejected, however little space is free."""
SMALL_DATABASE_BYTES = SMALL_BYTES // 4
"""Any change to a database that stays within this size is small."""
SETTLING_S = 7.0
"""How long after its checkpoint a member may take to empty its log and to report the result."""
_MANUAL_TOPIC = "guides/machines/large-migrations"

_settled_at = -math.inf
"""When the reports will show the result of this process's latest migration on a tight disk."""


class Disk(NamedTuple):
    """The space that one machine has for a database."""

    machine: str
    free_bytes: int
    file_bytes: int
    reusable_bytes: int = 0
    """The size of the write-ahead log to which the local run has spilled its pages."""


class MachineNeed(NamedTuple):
    """The free space that one machine needs for a change, and the space that it has."""

    machine: str
    needed_bytes: int
    free_bytes: int

    def describe(self) -> str:
        return (
            f"The machine {self.machine} needs {math.ceil(self.needed_bytes / _MIB):,} MiB of free "
            f"space, but has {self.free_bytes // _MIB:,} MiB."
        )


@contextmanager
def measuring(local: LocalTransaction, statement: UserStatement) -> Iterator[None]:
    """Add the effect of the statement that this block executes to `local.steps`."""
    connection = local.connection
    used_before = footprint.used_bytes(connection)
    program = []
    if used_before > SMALL_DATABASE_BYTES and not statement.many:
        with local.ignore_probe_errors(), suppress(sqlite3.Warning):
            program = local.explainer.program(statement.driver_sql(), statement.params or ())
    changes_before = connection.total_changes
    try:
        yield
    except sqlite3.OperationalError as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL and local.is_migrating:
            raise NotEnoughSpace(_describe_full_disk(used_before)) from error
        raise
    is_ddl = statement.kind is StatementKind.SCHEMA
    rows = math.inf if is_ddl else connection.total_changes - changes_before
    used_after = footprint.used_bytes(connection)
    step = footprint.Step(
        dict.fromkeys(footprint.written_roots(program), rows),
        used_after,
        added_bytes=used_after - used_before,
        sorts=any(opcode == "SorterOpen" for _, opcode, *_ in program),
    )
    local.steps.append(step)


@contextmanager
def proposing(
    alias: str,
    local: LocalTransaction,
    client: NodeClient,
    operations: Sequence[Operation],
    entry_bytes: int,
) -> Iterator[None]:
    """Wrap the proposal of a transaction that has been rolled back, or raise `NotEnoughSpace`."""
    global _settled_at  # All databases of a process usually share one disk.
    needs = _needs_on_tight_disks(local, client, operations, entry_bytes)
    shortages = [need.describe() for need in needs if need.free_bytes < need.needed_bytes]
    if shortages:
        raise NotEnoughSpace(
            f"There is not enough disk space for this change in the database {alias!r}. "
            f"{' '.join(shortages)} Nothing was written. Free some space or enlarge the disk, and "
            f"try again. For details, see '{help_command(_MANUAL_TOPIC)}'."
        )
    started_at = time.monotonic()
    yield
    if needs:
        # The checkpoint takes about as long as applying the entry did.
        now = time.monotonic()
        _settled_at = now + (now - started_at) + SETTLING_S


def wait_for_reports() -> None:
    """Wait until the next migration can be checked. Call this without holding the write lock.

    Just after a large migration, a member may report either the space from before the migration, or
    the space that was free at its peak.
    """
    time.sleep(max(0, _settled_at - time.monotonic()))


def _needs_on_tight_disks(
    local: LocalTransaction, client: NodeClient, operations: Sequence[Operation], entry_bytes: int
) -> list[MachineNeed]:
    """Return each machine's need, or nothing if the change is small or all disks have room."""
    connection = local.connection
    steps = local.steps
    used_before = footprint.used_bytes(connection)
    used_max = max(used_before, *(step.used_bytes for step in steps))
    if used_max <= SMALL_DATABASE_BYTES:
        return []
    disks, reserve_bytes = _read_disks(connection, client)
    ample_bytes = bytes_to_keep_free(max(used_before, used_max - used_before))
    if all(disk.free_bytes >= ample_bytes for disk in disks):
        return []
    captured = footprint.captured_step(connection, operations, steps[-1].used_bytes)
    need = footprint.estimate(connection, [*steps, captured])
    if need.total(footprint.file_bytes(connection)) <= SMALL_BYTES:
        return []
    # The checkpoint also copies the small writes that are still in the write-ahead log.
    other_bytes = entry_bytes + SMALL_BYTES + reserve_bytes
    return [
        MachineNeed(
            disk.machine,
            needed_bytes=need.total(disk.file_bytes) + other_bytes,
            free_bytes=disk.free_bytes + min(disk.reusable_bytes, need.wal_bytes),
        )
        for disk in sorted(disks)
    ]


def _read_disks(connection: LockedConnection, client: NodeClient) -> tuple[list[Disk], int]:
    """Return the disks of this machine and of the members that are not down, and the reserve.

    Members do not report their capacity, so this machine's reserve stands for all of them.
    """
    settings = get_settings()
    path = database_path(connection)
    if not path:  # This is a test database in memory.
        return [], 0
    usage = shutil.disk_usage(path)
    if not usage.total:  # Some network and in-memory file systems always report zero bytes.
        return [], 0
    file_bytes = footprint.file_bytes(connection)
    members = client.status(timeout_s=settings.commit_timeout_s, of_member=True)["members"]
    disks = [
        # A member that has installed a snapshot may have fewer free pages in its file.
        Disk(row["id"], row["free_bytes"], min(row["database_bytes"] or file_bytes, file_bytes))
        for row in members
        if row["id"] != settings.node_id
        and row["state"] != MemberState.DOWN
        and row["free_bytes"] is not None
    ]
    free_bytes = usage.free
    wal_bytes = 0
    with suppress(OSError):  # Tests have neither of these.
        wal_bytes = Path(f"{path}-wal").stat().st_size
        free_bytes = min(free_bytes, shutil.disk_usage(settings.data_dir).free)
    disks.append(Disk(settings.node_id, free_bytes, file_bytes, wal_bytes))
    return disks, recovery_reserve_bytes(usage.total)


def _describe_full_disk(used_bytes: int) -> str:
    advised_bytes = bytes_to_keep_free(used_bytes)
    return (
        "There is not enough disk space for this change. Its trial run filled the disk of the "
        f"machine {get_settings().node_id}. Nothing was written. Free some space or enlarge the "
        f"disks until each machine has at least {math.ceil(advised_bytes / _MIB):,} MiB of free "
        f"space, and try again. For details, see '{help_command(_MANUAL_TOPIC)}'."
    )
