"""Checks at startup that the settings, the database file, the identity and the log belong together.

* If the database is behind the end of the log, the node applies the remaining entries.
* If the database is missing or older than the start of the log, another member's snapshot
  replaces it.
* If the database is ahead of the log, the log has lost entries.
* If the database belongs to another cluster, or has applied entries although the data directory is
  new, the node refuses to start. Only the operator can tell which files are the wrong ones.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.conf import database_arguments
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.database_lock import lock_path
from raftdjango.formats.data_dir.replica_marker import check_not_replica
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import DatabaseBehindLog, DatabaseIncomplete, LogLost, StartupError
from raftdjango.node.link.http.address import check_address
from raftdjango.node.link.http.tls import ServerCertificate, has_own_certificate
from raftdjango.utils.advice import HERE, command, instruction
from raftdjango.utils.files import durable
from raftdjango.utils.files.permissions import (
    current_user_name,
    first_inaccessible,
    inaccessible_reason,
)

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftcore.storage.protocol import LogReader
    from raftdjango.conf import Settings
    from raftdjango.formats.data_dir.identity import Identity
    from raftdjango.formats.system_tables.schema import AppliedState


def check_before_writing(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Run the startup checks that change no data, and raise `StartupError` if one fails."""
    check_not_replica(settings.data_dir)
    check_address(settings)
    if has_own_certificate(settings):
        # Detect unusable certificate files now, before a joining machine becomes a member.
        ServerCertificate(settings)
    for name, database in databases.items():
        check_permissions(settings.group_dir(name), database)
        check_database_file(
            database, has_identity=(settings.group_dir(name) / layout.IDENTITY).exists()
        )


def check_permissions(group_dir: Path, database: Path) -> None:
    """Raise `StartupError` if a file is inaccessible, for example because root created it."""
    log_dir = group_dir / layout.LOG_DIR
    files = [group_dir.parent / layout.LOCK, group_dir, log_dir, log_dir / layout.LOG_LOCK]
    files += [database.with_name(database.name + suffix) for suffix in ("", "-wal", "-shm")]
    files.append(lock_path(database))
    for path in files:
        if inaccessible := first_inaccessible(path, for_creation=True):
            raise StartupError(
                f"{inaccessible_reason(inaccessible)} The raftnode runs as {current_user_name()}, "
                f"and this user must own everything in {group_dir.parent} as well as {database} "
                "and its directory. Change their owner with chown, or start the raftnode as the "
                "user who owns them."
            )


def check_database_file(path: Path, *, has_identity: bool = False) -> None:
    """Raise `StartupError` if the database file has tables but was never adopted by a cluster.

    A corrupt file is accepted if `has_identity` is true, because the node may then be a member that
    can heal the file.
    """
    if not path.parent.is_dir():
        raise StartupError(
            f"The directory of database file {path} does not exist. Create it, or correct "
            "NAME in DATABASES."
        )
    try:
        # Do not open an empty database file, because SQLite would delete the `-wal` file.
        instructions = None if is_lost(path) else adoption_instructions(path)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if has_identity and may_be_corruption(error):
            return
        raise StartupError(f"Database file {path} cannot be read: {error}.") from error
    if instructions:
        raise StartupError(instructions)


def check_database_owner(
    path: Path, state: AppliedState, identity: Identity, group_dir: Path
) -> None:
    """Raise `StartupError` if the database belongs to another group or cluster."""
    if state.group_name and state.group_name != identity.group:
        raise StartupError(
            f"Database file {path} belongs to group {state.group_name!r}, but {group_dir} belongs "
            f"to group {identity.group!r}. Correct NAME or OPTIONS['raft']['group'] in DATABASES."
        )
    if identity.cluster_id and state.cluster_id and identity.cluster_id != state.cluster_id:
        raise StartupError(
            f"Database file {path} belongs to cluster {state.cluster_id.hex()}, but {group_dir} "
            f"belongs to cluster {identity.cluster_id.hex()}. Correct either "
            "RAFTDJANGO['DATA_DIR'] or the database's NAME setting."
        )


def check_applied_state(
    path: Path, state: AppliedState, identity: Identity, log: LogReader, group_dir: Path
) -> None:
    """Raise `StartupError` if the database does not match the data directory's identity and log."""
    try:
        check_database_owner(path, state, identity, group_dir)
        _check_log_position(path, state, identity, log, group_dir)
    except StartupError as error:
        if not state.group_name or state.group_name == identity.group:
            error.replaced_database = path
        raise


def _check_log_position(
    path: Path, state: AppliedState, identity: Identity, log: LogReader, group_dir: Path
) -> None:
    index = state.applied_index
    database = database_arguments(identity.group)
    set_aside = instruction("set-aside", *database)
    stop_index = _read_stop_index(group_dir)
    if 0 < index < stop_index:
        raise StartupError(
            f"Database file {path} is at log index {index}, but it was at index {stop_index} when "
            "this node stopped. Either SQLite has discarded its last commits, or the file has "
            "been replaced with an older copy. To keep the later writes, remove "
            f"{group_dir / layout.STOP_INDEX} and start the raftnode again, which applies the log "
            "to the file or downloads the database from another node. To restore the whole "
            "cluster to an older copy instead, "
            f"{instruction('set-aside', *database, '--only', 'database')}, start the raftnodes, "
            f"and {instruction('raftctl', 'restore', *database, 'FILE', node=HERE)} with the "
            "copy's new path."
        )
    index_min = log.first_index - 1
    if index < index_min:
        # The file must be replaced anyway, so the next start must not reject the replacement for
        # being older than the stop index.
        remove_stop_index(group_dir)
        if state.cluster_id:
            raise DatabaseBehindLog(path, index, log.first_index)
        raise DatabaseIncomplete(
            "The database is missing or predates the first entry in the log.",
            index_min,
            f"Database file {path} is at log index {index}, but the log begins at index "
            f"{log.first_index}, so the entries in between are missing. Replace the file with a "
            f"copy made at index {index_min} or later and restart the raftnode, which will apply "
            f"the remaining entries. If you only have a backup, {set_aside}, restart the "
            f"raftnode, and {instruction('adopt', *database, 'FILE')}. If the cluster has other "
            "members, add them to RAFTDJANGO['NODES'] instead, and this node will download a "
            "snapshot from them.",
        )
    if index > log.last_index and not identity.cluster_id:
        raise StartupError(
            f"Database file {path} is at log index {index}, but the log ends at index "
            f"{log.last_index}. {group_dir} is new, so either the log was lost or DATA_DIR points "
            "to the wrong directory. Restore the log if you can. If it is permanently lost and no "
            "other machine has the data, recover from the database file with "
            f"'{command('recover')}'. If other members have the data, {set_aside} and then "
            f"{instruction('join')}. If the file was merely copied from another machine, such as "
            "a development machine, set it aside in the same way and restart the raftnode."
        )
    _check_log_covers_database(state, log, group_dir)


def _check_log_covers_database(state: AppliedState, log: LogReader, group_dir: Path) -> None:
    """Raise `LogLost` if the log does not match the last entry that the database has applied."""
    index = state.applied_index
    if index > log.last_index:
        raise LogLost(
            "The log was truncated or restored from an older copy: it ends at entry "
            f"{log.last_index}, but the database has applied entry {index}.",
            group_dir,
        )
    if index >= log.first_index and log.term(index) != state.applied_term:
        raise LogLost(
            f"The log was restored from an older copy: its entry {index} is from term "
            f"{log.term(index)}, but the entry that the database applied is from term "
            f"{state.applied_term}.",
            group_dir,
        )
    # A database with lost writes may have the same applied index as the snapshot that was about to
    # replace it, so compare the term and the time as well.
    is_at_base_of_empty_log = index == log.first_index - 1 == log.last_index
    base = log.snapshot if is_at_base_of_empty_log else None
    if base and (base.term, base.time_ms) != (state.applied_term, state.time_ms):
        raise LogLost(
            f"The log and the database have different entries at index {index}.", group_dir
        )


def save_stop_index(group_dir: Path, index: int) -> None:
    """Save the applied index at a clean stop, to detect an outdated database file on restart."""
    durable.write_atomically(group_dir / layout.STOP_INDEX, f"{index}\n")


def remove_stop_index(group_dir: Path) -> None:
    """Remove the saved stop index. Call this before the database is replaced."""
    durable.remove(group_dir / layout.STOP_INDEX)


def _read_stop_index(group_dir: Path) -> int:
    try:
        return int((group_dir / layout.STOP_INDEX).read_text(encoding="ascii"))
    except (OSError, ValueError):
        return 0
