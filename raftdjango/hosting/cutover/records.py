"""Store the cutovers and the retired releases in the replicated databases.

The tables are not models, because a cutover needs them before it has applied any migration. Each
database has its own list of retired releases, so that the list and the migration reach a machine in
the right order. `backends/node_client/retirement.py` reads that list.
"""

# ruff: noqa: S608 - Only constants are interpolated into the SQL.

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.node_client.retirement import (
    CREATE_CUTOVER_TABLE,
    CREATE_RETIRED_TABLE,
    skipped_id,
)
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import main_alias
from raftdjango.formats.system_tables.site_tables import CUTOVER_TABLE, RETIRED_TABLE
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.hosting.deploy.remote.cutover_command import CutoverResult


@unchecked()
def read_result(cutover: str) -> CutoverResult | None:
    """Return the record of a cutover, or None if it has neither migrated nor been cancelled."""
    if not _has_table(main_alias(), CUTOVER_TABLE):
        return None
    with connections[main_alias()].cursor() as cursor:
        cursor.execute(f"SELECT result FROM {CUTOVER_TABLE} WHERE id = %s", [cutover])
        row = cursor.fetchone()
    return json.loads(row[0]) if row else None


def write_result(cutover: str, result: CutoverResult) -> None:
    """Create or replace the record of a cutover."""
    insert = f"INSERT OR REPLACE INTO {CUTOVER_TABLE} (id, result) VALUES (%s, %s)"
    _write(main_alias(), [(CREATE_CUTOVER_TABLE, []), (insert, [cutover, json.dumps(result)])])


def retire(aliases: Iterable[str], releases: Iterable[str], *, cutover: str) -> None:
    """Stop the releases from writing. A release that is retired already keeps its first cutover."""
    insert = f"INSERT OR IGNORE INTO {RETIRED_TABLE} (id, cutover) VALUES (%s, %s)"
    inserts = [(insert, [release, cutover]) for release in releases]
    for alias in aliases:
        # The first statement counts as a schema change even if the table exists. That voids the
        # blind writes of a machine that has not applied this transaction yet.
        _write(alias, [(CREATE_RETIRED_TABLE, []), *inserts])


def reinstate(aliases: Iterable[str], release: str) -> None:
    """Let a release write again, and end the pause of any skipped machine that runs it."""
    _delete_retired(aliases, "id = %s OR id GLOB %s", release, skipped_id("*", release))


def record_skipped(nodes: Sequence[str], outdated: Sequence[str], release: str) -> None:
    """Record that the nodes have missed `release`, and must pause if they run an outdated one."""
    ids = [skipped_id(node, other) for node in nodes for other in outdated]
    retire([main_alias()], ids, cutover=release)


def undo_retirements(aliases: Iterable[str], cutover: str) -> None:
    """Reinstate the releases that a cutover has retired, but not the cutover itself."""
    _delete_retired(aliases, "cutover = %s AND id != cutover", cutover)


def _delete_retired(aliases: Iterable[str], condition: str, *values: str) -> None:
    for alias in aliases:
        if _has_table(alias, RETIRED_TABLE):
            _write(alias, [(f"DELETE FROM {RETIRED_TABLE} WHERE {condition}", list(values))])


@unchecked()
def _has_table(alias: str, table: str) -> bool:
    replication_of(connections[alias]).refresh()
    return table in connections[alias].introspection.table_names()


@unchecked()
def _write(alias: str, statements: Sequence[tuple[str, list[str]]]) -> None:
    @atomic_retry(using=alias)
    def write() -> None:
        with connections[alias].cursor() as cursor:
            for sql, parameters in statements:
                cursor.execute(sql, parameters)

    write()
