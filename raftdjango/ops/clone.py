"""`raftctl clone`: add this machine to a new site that is created from another site's data.

The disks of different machines are cloned at different times, so their data may not agree. A single
machine, called the first machine, therefore provides the data for all databases. It becomes a
single-node cluster, as it would after `adopt`. The other machines are emptied and then join it.

Nothing is changed until all new databases have been built. The group directories are then replaced,
followed by the databases. A raftnode refuses to start if a database does not match its group
directory, so an interrupted clone can never run an old group alongside a new group. All replaced
files are kept, and running the command again finds them.
"""

from __future__ import annotations

import glob
import json
import os
import sqlite3
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from django.db import Error, connections

from raftcore.storage.errors import StorageError
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.backends.node_client.lost_database import has_lost_data, is_nearly_empty
from raftdjango.conf import (
    DEFAULT_URL,
    database_path,
    get_settings,
    group_of,
    is_cache_only,
    replicated_aliases,
)
from raftdjango.formats.data_dir import known_addresses, layout
from raftdjango.formats.data_dir.database_marker import recorded_database
from raftdjango.formats.data_dir.identity import open_identity
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.node.applier import (
    EnvironmentFault,
    copy_database,
    open_database,
    open_for_editing,
    remove_database,
)
from raftdjango.node.applier.restoring import copy_into
from raftdjango.node.database.corruption import check_file
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.database.stored_state import read_stored_state
from raftdjango.node.problems import sentence
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.adoption.in_place import make_cluster_database
from raftdjango.ops.backups.shard_files import check_has_shards, check_source_shard
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import probe_cluster
from raftdjango.ops.repair.recover import (
    BUSY_TIMEOUT_S,
    apply_whole_log,
    start_new_cluster,
)
from raftdjango.ops.repair.set_aside import site_paths
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.advice import EACH, HERE, instruction
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from raftdjango.utils.files.progress import ProgressCallback

QUARANTINE_LABEL = "before-clone"
INTERRUPTED_MESSAGE = (
    "A clone or a full restore was interrupted on this machine. Run the same command again."
)


def find_cloned_database(alias: str) -> Path | None:
    """Return the path of the local database that contains a cluster's data, or None.

    The search includes files that an earlier run of the command moved to quarantine.
    """
    database = database_path(alias).resolve()
    quarantined = database.parent.glob(f"{glob.escape(database.name)}.{QUARANTINE_LABEL}-*-[12]")
    for path in [database, *sorted(quarantined, reverse=True)]:
        state, _ = read_stored_state(path)
        if state.cluster_id:
            return path
    return None


def check_has_data(cloned_databases: Mapping[str, Path | None]) -> None:
    """Raise `OperationAborted` if a database is missing on the first machine.

    A missing database is allowed if it never existed on this machine and another database exists.
    """
    settings = get_settings()
    for alias, path in cloned_databases.items():
        if is_cache_only(group_of(alias)):
            continue
        existed_before = recorded_database(settings.group_dir(group_of(alias)))
        if path is None and (existed_before or not any(cloned_databases.values())):
            raise OperationAborted(
                f"Nothing was changed. The new site takes its data from {settings.node_id}, but "
                f"{database_path(alias)} is missing, is corrupt or does not belong to a cluster. "
                "Specify a backup, or a restore point with --as-of. Alternatively, if another "
                f"node has a cloned disk, {instruction('clone', '--first', 'ID', node=EACH)}, "
                "where ID is the ID of that node."
            )


def check_can_connect(alias: str) -> None:
    """Raise `OperationAborted` if the database that a backup would replace cannot be opened.

    Checking a backup requires a connection, because the project registers its SQL functions there.
    """
    database = database_path(alias)
    is_missing = is_nearly_empty(database) and has_lost_data(get_settings().data_dir, database)
    if is_missing or (not is_lost(database) and not _has_readable_schema(database)):
        raise OperationAborted(
            f"Nothing was changed, because {database} is missing or corrupt. First "
            f"{instruction('set-aside', '--all', node=HERE)}, and then run this command again."
        )


def _has_readable_schema(database: Path) -> bool:
    try:
        with closing(sqlite3.connect(database)) as connection:
            connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        return False
    return True


def is_corrupt_cache(alias: str, database: Path) -> bool:
    """Return whether a database is reserved for the cache and fails the integrity check."""
    return is_cache_only(group_of(alias)) and bool(check_file(database))


def check_site_is_separate(
    cloned_databases: Mapping[str, Path | None], *, is_first: bool
) -> list[str]:
    """Check that `NODES` does not point to another site, and return the original site's addresses.

    Raise `OperationAborted` if the check fails, because two sites that share an address would
    interfere with each other, and one of them would be taken out of service.
    """
    settings = get_settings()
    configured_urls = {url.rstrip("/") for url in settings.nodes.values()}
    own_url = settings.nodes.get(settings.node_id, "").rstrip("/")
    old_cluster_ids = set()
    old_urls: set[str] = set()
    for path in filter(None, cloned_databases.values()):
        state, members = read_stored_state(path)
        old_cluster_ids.add(state.cluster_id)
        member_urls = {row.url for row in members if row.url}
        old_urls |= member_urls
        shared_urls = member_urls & configured_urls
        # Ignore a cluster without tables. The new site's raftnodes form such a cluster if they are
        # started before the data is copied.
        if shared_urls and member_urls != {own_url} and state.schema_version:
            raise OperationAborted(
                "Nothing was changed, because RAFTDJANGO['NODES'] contains addresses of the "
                f"cluster that {path} belongs to: {', '.join(sorted(shared_urls))}. A new site "
                "needs its own addresses, so correct NODES and run the command again. To replace "
                "the data of the existing cluster instead, start its raftnodes and see "
                f"'{help_command('guides/restore')}'."
            )
    # Without `NODES`, the node picks a free port. The default port may belong to another project.
    if configured_urls != {DEFAULT_URL}:
        _check_running_nodes(old_cluster_ids, is_first=is_first)
    return sorted(old_urls)


def _check_running_nodes(old_cluster_ids: set[bytes | None], *, is_first: bool) -> None:
    """Raise `OperationAborted` if a machine in `NODES` is running as a member of another site."""
    for name, url in get_settings().nodes.items():
        cluster_id = probe_cluster_id(name, url, group_of(replicated_aliases()[0]))
        # The first machine may already be running the new site, so the other machines reject only
        # the original site's cluster ids.
        if cluster_id and (is_first or cluster_id in old_cluster_ids):
            raise OperationAborted(
                f"Nothing was changed, because {name} is running at {url} as a member of cluster "
                f"{cluster_id.hex()[:8]}. If that machine belongs to another site, correct "
                "RAFTDJANGO['NODES']. If it should be part of the new site, stop its raftnode and "
                "run this command on both machines."
            )


def probe_cluster_id(name: str, url: str, group: str) -> bytes | None:
    """Return the cluster id that a machine in `NODES` reports, or None if the request fails."""
    cluster = probe_cluster(name, url, group)
    return None if cluster is None else cluster.id


@contextmanager
def work_directory() -> Iterator[Path]:
    """Yield a temporary directory in which to build the new databases.

    File and database errors in the `with` block are converted to `OperationAborted`.
    """
    directory = get_settings().data_dir / layout.CLONE_WORK_DIR
    try:
        unsynced.make_empty_directory(directory)
        yield directory
    except (sqlite3.Error, Error, EnvironmentFault, StorageError, OSError) as error:
        raise OperationAborted(
            f"The new site could not be created: {sentence(error)} No data was lost. Fix the "
            "problem and run the command again."
        ) from error
    finally:
        unsynced.remove_tree(directory)


def copy_cloned_database(
    alias: str, cloned_database: Path | None, destination: Path, progress: ProgressCallback
) -> str | None:
    """Copy a cloned database to `destination`, and apply the log entries that it is missing.

    A disk that was cloned from a running machine resembles a disk after a power failure: each
    database may lag behind its log by a different amount. Return the text of the error if the log
    cannot be applied, and None otherwise.
    """
    group_dir = get_settings().group_dir(group_of(alias))
    source = connect_read_only(cloned_database) if cloned_database else sqlite3.connect(":memory:")
    with closing(source):
        copy_database(source, destination, progress=progress)
    try:
        if cloned_database == database_path(alias).resolve():
            # Applying a restore entry would consume its uploaded file, so point the applier to a
            # directory that contains no uploads.
            apply_whole_log(group_dir, destination, uploads_parent_dir=destination.parent)
    except (OperationAborted, IndexError, StorageError, EnvironmentFault) as error:
        return sentence(error.__cause__ or error)
    return None


def make_database(alias: str, source: Path, directory: Path, progress: ProgressCallback) -> Path:
    """Build a database for a new cluster from the rows of `source`, and return its path."""
    prepared = directory / "prepared"
    prepare_file(source, prepared, alias, progress)
    connections[alias].close()
    check_source_shard(alias, prepared)
    if alias == KEYS_ALIAS:
        check_has_shards(prepared)
    return _build_from_prepared(alias, prepared)


def _build_from_prepared(alias: str, prepared: Path) -> Path:
    new_database = prepared.with_name(f"{group_of(alias)}.sqlite3")
    with closing(sqlite3.connect(":memory:")) as page_size_reference:
        make_cluster_database(new_database, prepared, page_size_reference, group_of(alias))
    remove_database(prepared)
    return new_database


def make_empty_database(alias: str, directory: Path) -> Path:
    """Build a database without tables for a new cluster, and return its path."""
    source = directory / "empty"
    copy_cloned_database(alias, None, source, no_progress)
    # `prepare_file()` would connect to the current database, which may be missing or corrupt.
    return _build_from_prepared(alias, source)


def recreate_empty(alias: str) -> None:
    """Replace one database with an empty single-node cluster, and keep the replaced files."""
    with work_directory() as directory:
        new_database = make_empty_database(alias, directory)
        start_new_cluster(get_settings(), group_of(alias), new_database)
        label = f"before-recovery-{datetime.now(UTC):%Y%m%d-%H%M%S%f}"
        _replace_database(database_path(alias), new_database, label)


def replace_files(new_databases: Mapping[str, Path]) -> list[Path]:
    """Replace this machine's data, and return the paths to which the old files were moved.

    The first machine installs `new_databases`. Any other machine passes an empty mapping and is
    left without data.
    """
    settings = get_settings()
    timestamp = f"{datetime.now(UTC):%Y%m%d-%H%M%S%f}"
    label = f"{QUARANTINE_LABEL}-{timestamp}"
    data_dir = settings.data_dir
    aliases = replicated_aliases()
    is_member = settings.node_id in settings.nodes
    old_paths = site_paths(is_member=is_member)

    known_addresses.mark_as_clone(data_dir, known_addresses.BEING_CLONED, INTERRUPTED_MESSAGE)
    quarantined_paths = [_quarantine_paths(old_paths, timestamp)]
    for alias in aliases:
        if new_databases:
            start_new_cluster(settings, group_of(alias), new_databases[alias])
        elif is_member:
            _prepare_to_join(group_of(alias))
    for alias in aliases:
        old_database = _replace_database(database_path(alias), new_databases.get(alias), label)
        quarantined_paths.append(old_database)
    durable.remove(data_dir / layout.CLONE_MARKER)
    return [path for path in quarantined_paths if path is not None]


def _quarantine_paths(paths: set[Path], timestamp: str) -> Path | None:
    """Move the paths into a new directory, and return that directory.

    Return None if none of the paths exist.
    """
    existing_paths = sorted(filter(os.path.lexists, paths))
    if not existing_paths:
        return None
    data_dir = get_settings().data_dir
    directory = data_dir / layout.BEFORE_CLONE_DIR.format(timestamp)
    durable.make_directory(directory)
    for path in existing_paths:
        durable.move_into(path, directory)
    return directory


def _prepare_to_join(group: str) -> None:
    """Record that a cluster already exists, so that this node joins it instead of forming another.

    Otherwise, two empty machines that started before the first machine would form an empty cluster.
    The placeholder cluster id is used only until the node has joined (see `Roster`).
    """
    settings = get_settings()
    directory = settings.group_dir(group)
    open_identity(directory, group=group, node_id=settings.node_id)
    durable.write_atomically(
        directory / layout.PEERS, json.dumps({"seen": {}, "told": bytes(16).hex()})
    )


def _replace_database(database: Path, new_database: Path | None, label: str) -> Path | None:
    """Quarantine a database, install its replacement if any, and return the quarantine path."""
    if not is_lost(database):
        # Checkpoint first. The database file is moved before its `-wal` file, so it must contain
        # all the data in case the command is interrupted between the two moves.
        with suppress(sqlite3.Error), closing(sqlite3.connect(database)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    quarantine_path = quarantine_database(database, label)
    if new_database is not None:
        with closing(open_database(database)) as live, open_for_editing(new_database) as source:
            copy_into(live, source, BUSY_TIMEOUT_S)
    return quarantine_path
