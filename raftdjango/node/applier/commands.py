"""Executes commands other than write-sets.

This includes maintaining the cluster's id, format version and table of members.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
    MEMBERS_FORMAT_VERSION,
    ApplyResult,
    ApplyResultKind,
    Barrier,
    BindIncarnation,
    ChangeMember,
    Compare,
    FormCluster,
    KeyLease,
    MemberRole,
    MigrationLock,
    RaiseFormatVersion,
    Reject,
    Stage,
    TransferLeadership,
    Unstage,
    member_name,
)
from raftdjango.formats.sql.schema import read_table
from raftdjango.formats.system_tables.schema import FORMAT_VERSION_ROW, LOCK, MEMBER, STATE
from raftdjango.node.applier import key_leases, migration_lock, staging
from raftdjango.node.applier.errors import Rejected

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Body
    from raftdjango.node.applier.schema_cache import SchemaCache


def execute(cursor: sqlite3.Cursor, schema: SchemaCache, body: Body, time_ms: int) -> ApplyResult:
    """Execute a command and return its apply result, or raise `Rejected`."""
    match body:
        case KeyLease():
            return key_leases.lease(cursor, schema, body)
        case MigrationLock():
            return migration_lock.execute(cursor, body, time_ms)
        case Stage():
            staging.stage(cursor, body, time_ms)
        case Unstage():
            staging.unstage(cursor, body)
        case _:
            _execute_cluster_command(cursor, body)
    return ApplyResult(ApplyResultKind.APPLIED)


def _execute_cluster_command(cursor: sqlite3.Cursor, body: Body) -> None:
    match body:
        case FormCluster():
            _form_cluster(cursor, body)
        case BindIncarnation():
            _bind_incarnation(cursor, body)
        case RaiseFormatVersion():
            raise_format_version(cursor, body)
        case ChangeMember():
            _change_member(cursor, body)
        case Reject():
            # A member that was declared lost must never rejoin the cluster, because its database
            # may already contain the rejected entry's changes.
            for member in body.lost:
                _change_member(cursor, ChangeMember(member, role=MemberRole.LEAVING))
        case _ if not isinstance(body, Barrier | TransferLeadership | Compare):
            # This message may be included in the reason of a `Reject` entry.
            raise TypeError(f"{type(body).__name__} is no command.")


def _form_cluster(cursor: sqlite3.Cursor, command: FormCluster) -> None:
    """Store the cluster's id and initial members, unless the cluster is already formed."""
    updated_count = cursor.execute(
        f"UPDATE main.{STATE} SET cluster_id = ?, group_name = ? WHERE cluster_id IS NULL",
        (command.cluster_id, command.group),
    ).rowcount
    if updated_count:
        cursor.executemany(
            f"INSERT OR IGNORE INTO main.{MEMBER} (node_id, url) VALUES (?, ?)", command.nodes
        )


def raise_format_version(cursor: sqlite3.Cursor, command: RaiseFormatVersion) -> None:
    """Store the cluster's format version and upgrade the system tables to match it."""
    cursor.execute(
        f"INSERT INTO main.{LOCK} (name, holder, until_ms) VALUES (?, x'', ?) ON CONFLICT (name)"
        " DO UPDATE SET until_ms = max(until_ms, excluded.until_ms)",
        (FORMAT_VERSION_ROW, command.format_version),
    )
    member_table = read_table(cursor.connection, MEMBER)
    if (
        command.format_version >= MEMBERS_FORMAT_VERSION
        and member_table
        and "role" not in member_table.column_names
    ):
        voter = int(MemberRole.VOTER)
        cursor.execute(
            f"ALTER TABLE main.{MEMBER} ADD COLUMN role INTEGER NOT NULL DEFAULT {voter}"
        )


def _change_member(cursor: sqlite3.Cursor, command: ChangeMember) -> None:
    """Add, update or remove a member.

    Adding a member marks existing members with the same name as leaving, because the new member is
    the same machine with a new disk.
    """
    if command.role is MemberRole.GONE:
        cursor.execute(f"DELETE FROM main.{MEMBER} WHERE node_id = ?", (command.node_id,))
        return
    updated_count = cursor.execute(
        f"UPDATE main.{MEMBER} SET url = ifnull(nullif(?, ''), url),"
        " incarnation = ifnull(incarnation, nullif(?, x'')), role = ifnull(nullif(?, 0), role)"
        " WHERE node_id = ?",
        (command.url, command.incarnation, command.role, command.node_id),
    ).rowcount
    if not updated_count:
        name = member_name(command.node_id)
        cursor.execute(
            f"UPDATE main.{MEMBER} SET role = ?"
            " WHERE node_id = ? OR substr(node_id, 1, length(?) + 1) = ? || '@'",
            (MemberRole.LEAVING, name, name, name),
        )
        cursor.execute(
            f"INSERT INTO main.{MEMBER} (node_id, url, incarnation, role)"
            " VALUES (?, ?, nullif(?, x''), ?)",
            (
                command.node_id,
                command.url,
                command.incarnation,
                command.role or MemberRole.VOTER,
            ),
        )


def _bind_incarnation(cursor: sqlite3.Cursor, command: BindIncarnation) -> None:
    cursor.execute(
        f"INSERT INTO main.{MEMBER} (node_id, url, incarnation) VALUES "
        "(?, '', ?) ON CONFLICT (node_id)"
        " DO UPDATE SET incarnation = excluded.incarnation WHERE incarnation IS NULL",
        (command.node_id, command.incarnation),
    )
    ((bound_incarnation,),) = cursor.execute(
        f"SELECT incarnation FROM main.{MEMBER} WHERE node_id = ?", (command.node_id,)
    ).fetchall()
    if bound_incarnation != command.incarnation:
        raise Rejected(
            ApplyResult(
                # This text is stored in apply results. Rewording it would make nodes diverge.
                ApplyResultKind.CONFLICT,
                table=MEMBER,
                key=(command.node_id,),
                message="bound",
            )
        )
