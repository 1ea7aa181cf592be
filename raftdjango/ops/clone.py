"""`raftctl clone`: makes this machine one of a new site, which has only the rows of another.

Copies of several disks are of different moments, so one machine, the first, gives the data of all
databases. It becomes a cluster of one, as by `adopt`. The others become empty, and join it.

Nothing is changed until all new databases are made. Then the folders of all groups are replaced,
and only then the databases. A raftnode refuses a database that does not fit its folder, so no old
group ever runs beside a new one. Whatever is replaced is kept, and a later run finds it.
"""

from __future__ import annotations

import glob
import json
import os
import shutil
import sqlite3
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from django.db import Error, connections

from raftcore.storage.errors import StorageError
from raftdjango.applier import (
    EnvironmentFault,
    copy_database,
    open_database,
    open_for_editing,
    remove_database,
)
from raftdjango.applier.restoring import copy_into
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import DEFAULT_URL, database_path, get_settings, group_of, replicated_aliases
from raftdjango.data_dir import known_addresses, layout
from raftdjango.data_dir.database_marker import recorded_database
from raftdjango.data_dir.identity import Identity, open_identity
from raftdjango.fileio.durable import sync_directory, write_atomically
from raftdjango.models import LockPlace
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.database.stored_state import read_stored_state
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.link.remote import Caller
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.adoption.in_place import make_cluster_database
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.terms import TASK_TABLES
from raftdjango.ops.repair.recover import (
    BUSY_TIMEOUT_S,
    PROBE_TIMEOUT_S,
    apply_whole_log,
    start_new_cluster,
)
from raftdjango.ops.restore.shard_files import check_has_shards, check_source_shard
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.sql.schema import has_table
from raftdjango.wire.peer_pb2 import ClusterInfo

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from raftdjango.fileio.progress import Progress

KEPT = "before-clone"
INTERRUPTED = "raftctl clone was interrupted on this machine, or restore --all was. Run it again."
UNDER_WAY = (LockPlace._meta.db_table, *TASK_TABLES)
"""The tables of locks that the other site's processes hold, and of tasks that it sends itself."""


def find_copy(alias: str) -> Path | None:
    """Return this machine's file with a cluster's data, which an earlier run may have set aside."""
    database = database_path(alias).resolve()
    kept = database.parent.glob(f"{glob.escape(database.name)}.{KEPT}-*-[12]")
    files = [database, *sorted(kept, reverse=True)]
    return next((each for each in files if read_stored_state(each)[0].cluster_id), None)


def check_has_data(copies: Mapping[str, Path | None]) -> None:
    """Refuse unless the first machine has each database, but for those that are new."""
    settings = get_settings()
    for alias, copy in copies.items():
        has_had = recorded_database(settings.group_dir(group_of(alias)))
        if copy is None and (has_had or not any(copies.values())):
            raise OperationAborted(
                f"Nothing was changed. The new site gets its data from {settings.node_id}, but "
                f"{database_path(alias)} is missing, damaged or no database of a cluster. Name a "
                "backup, or a moment with --as-of. Or, if another machine has a copy of a disk, "
                "run on each machine, with that one's id: manage.py raftctl clone --first ID"
            )


def check_is_apart(copies: Mapping[str, Path | None], *, is_first: bool) -> list[str]:
    """Refuse while `NODES` leads to another site, and return the addresses of the copies' site.

    One of the two would take the other out of service.
    """
    settings, old_ids, old_urls = get_settings(), set(), set()
    listed = {url.rstrip("/") for url in settings.nodes.values()}
    alone = {settings.nodes.get(settings.node_id, "").rstrip("/")}
    for copy in filter(None, copies.values()):
        state, members = read_stored_state(copy)
        old_ids.add(state.cluster_id)
        known = {row.url for row in members if row.url}
        old_urls |= known
        # Raftnodes that were started before the data came have formed a cluster without tables.
        if known & listed and known != alone and state.schema_version:
            raise OperationAborted(
                f"Nothing was changed, since RAFTDJANGO['NODES'] has addresses of the cluster of "
                f"{copy}: {', '.join(sorted(known & listed))}. A new site needs addresses of its "
                "own: correct NODES, and run the command again. To replace the data of this "
                "cluster instead, start its raftnodes, and use: manage.py raftctl restore"
            )
    # Without `NODES` the node takes a free port, and the usual one may be another project's.
    for name, url in settings.nodes.items() if listed != {DEFAULT_URL} else ():
        # The first machine may have begun the new site already.
        if (found := _cluster_at(name, url)) and (is_first or found in old_ids):
            raise OperationAborted(
                f"Nothing was changed, since {name} runs at {url} as a member of the cluster "
                f"{found.hex()[:8]}. If that is another site, correct RAFTDJANGO['NODES']. If that "
                "machine is to be one of the new site, stop its raftnode, and run the command on "
                "both."
            )
    return sorted(old_urls)


def _cluster_at(name: str, url: str) -> bytes:
    """Return the id of the cluster that a machine of `NODES` serves, or b""."""
    settings, group = get_settings(), group_of(replicated_aliases()[0])
    caller = Caller.of_machine(settings, group, Identity(group, settings.node_id, bytes(16)))
    with suppress(OSError), caller.at(name, [url], PROBE_TIMEOUT_S) as remote:
        return remote.call_blocking(CompareClusters(ClusterInfo())).id
    return b""


@contextmanager
def work_folder() -> Iterator[Path]:
    """Yield a folder for the new databases, and turn the faults of files into refusals."""
    directory = get_settings().data_dir / layout.CLONE_WORK_DIR
    try:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        yield directory
    except (sqlite3.Error, Error, EnvironmentFault, StorageError, OSError) as error:
        raise OperationAborted(
            f"The site was not made: {f'{error}'.rstrip('.')}. Nothing is lost; mend that and "
            "run the command again."
        ) from error
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def read_copy(alias: str, copy: Path | None, path: Path, progress: Progress) -> str:
    """Write the copied database to `path`, with the entries that only its log has.

    A copy of a running machine is like a disk after a power cut, on which each database lags by
    itself. Return why the log is of no use, or "".
    """
    group_dir = get_settings().group_dir(group_of(alias))
    with closing(connect_read_only(copy) if copy else sqlite3.connect(":memory:")) as source:
        copy_database(source, path, progress=progress)
    try:
        if copy == database_path(alias).resolve():
            # Applying a restore would use up its uploaded file, so none is offered.
            apply_whole_log(group_dir, path, uploads_in=path.parent)
    except (OperationAborted, IndexError, StorageError, EnvironmentFault) as error:
        return f"{error.__cause__ or error}".rstrip(".")
    return ""


def make_database(
    alias: str, source: Path, directory: Path, progress: Progress, *, is_same_site: bool = False
) -> Path:
    """Return a new cluster's database with the rows of `source`, and nothing else of it.

    Only the same site goes on with the work that was under way, such as the outbox's tasks.
    """
    prepared, new = directory / "prepared", directory / f"{group_of(alias)}.sqlite3"
    prepare_file(source, prepared, alias, progress)
    connections[alias].close()
    check_source_shard(alias, prepared)
    if alias == KEYS_ALIAS:
        check_has_shards(prepared)
    if not is_same_site:
        with open_for_editing(prepared) as copy:
            copy.executescript(
                "".join(f"DELETE FROM {t};" for t in UNDER_WAY if has_table(copy, t))
            )
    with closing(sqlite3.connect(":memory:")) as pages:
        make_cluster_database(new, prepared, pages, group_of(alias))
    remove_database(prepared)
    return new


def replace_files(new: Mapping[str, Path]) -> list[Path]:
    """Give the first machine these databases, and leave any other empty. Return what is kept."""
    settings = get_settings()
    timestamp = f"{datetime.now(UTC):%Y%m%d-%H%M%S%f}"
    label = f"{KEPT}-{timestamp}"
    data_dir, aliases = settings.data_dir, replicated_aliases()
    is_member = settings.node_id in settings.nodes
    old = {settings.group_dir(group_of(alias)) for alias in aliases}
    old |= {each.parent for each in data_dir.glob(f"*/{layout.IDENTITY}")}
    old.add(data_dir / layout.KNOWN_ADDRESSES)
    if is_member:
        old.add(data_dir / layout.REPLICA_MARKER)
    kept: list[Path | None] = []
    known_addresses.mark_as_clone(data_dir, known_addresses.BEING_CLONED, INTERRUPTED)
    if present := sorted(filter(os.path.lexists, old)):
        (directory := data_dir / layout.BEFORE_CLONE_DIR.format(timestamp)).mkdir(mode=0o700)
        for path in present:
            shutil.move(path, directory)
        sync_directory(directory)
        sync_directory(data_dir)
        kept.append(directory)
    for alias in aliases:
        if new:
            start_new_cluster(settings, group_of(alias), new[alias])
        elif is_member:
            _await_cluster(group_of(alias))
    kept += [_replace_database(database_path(alias), new.get(alias), label) for alias in aliases]
    (data_dir / layout.CLONE_MARKER).unlink()
    sync_directory(data_dir)
    return list(filter(None, kept))


def _await_cluster(group: str) -> None:
    """Make a group's folder that of a node which was told of a cluster, and so forms none.

    Otherwise two such machines would form an empty one if they started before the first. The id
    counts only until the node has joined: see `Roster`.
    """
    settings = get_settings()
    open_identity(directory := settings.group_dir(group), group=group, node_id=settings.node_id)
    write_atomically(directory / layout.PEERS, json.dumps({"seen": {}, "told": bytes(16).hex()}))


def _replace_database(database: Path, new: Path | None, label: str) -> Path | None:
    if not is_lost(database):
        # What is kept must be whole without its `-wal`, which is moved after it.
        with suppress(sqlite3.Error), closing(sqlite3.connect(database)) as old:
            old.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    kept = quarantine_database(database, label)
    if new is not None:
        with closing(open_database(database)) as live, open_for_editing(new) as source:
            copy_into(live, source, BUSY_TIMEOUT_S)
    return kept
