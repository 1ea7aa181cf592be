"""Goes on with what one machine has, where the majority of a cluster is gone for good.

The machine becomes a cluster of one with a new id, so members of the old cluster that come back cannot
take part.  If this is interrupted, run it again: it changes the database in one transaction, and replaces the
old log's folder by a complete one.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing, contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

import requests
from django.utils.translation import gettext

from raftcore.starting import align
from raftcore.storage.errors import StorageError
from raftcore.storage.wal import WriteAheadLog
from raftcore.types import Membership, SnapshotMeta
from raftdjango.applier import Applier, EnvironmentFault, open_database
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.entries import member_name
from raftdjango.node.data_dir import (
    DataDirLock,
    Identity,
    open_identity,
    sync_folder,
    with_cluster,
    write_identity,
)
from raftdjango.node.errors import StartRefused
from raftdjango.node.raft.applier_runner import apply_log
from raftdjango.node.snapshots.uploaded import GivenFiles
from raftdjango.node.startup_checks import read_members
from raftdjango.ops.members import CommandRefused
from raftdjango.system_tables.schema import MEMBER, STATE, AppliedState, read_state

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from raftdjango.conf import Settings

"""Of the log, applied at once."""
ANSWER_S = 2.0
LOCK_S = 10.0
"""For workers that have the database's write lock."""
CLUSTER_ID_BYTES = 16


class Found(NamedTuple):
    """What is left of one database here."""

    alias: str
    database: Path
    applied_index: int
    last_index: int
    """Of the log; the applied index where there is none."""
    last_term: int
    """Of that entry.  Of two machines the one with the later term has all that was acknowledged, though its log
    may be the shorter one."""
    written: datetime
    others: dict[str, str]
    """Address by name of the members that would be left behind."""


def look(alias: str) -> Found:
    """What this machine has; reads only, and refuses where nothing can be recovered."""
    settings, database = get_settings(), database_path(alias)
    state, others = _read(database, settings.node_id)
    log = settings.group_dir(group_of(alias)) / "log"
    last = state.applied_term, state.applied_index
    if log.exists():
        with closing(_open_log(log)) as store:
            if state.applied_index < store.first_index - 1:
                raise CommandRefused(
                    gettext(
                        "The database %(path)s ends at entry %(applied)d, and the log begins at entry %(first)d: the "
                        "entries between them are gone. Run this command on another machine, or put a newer copy of "
                        "the database there."
                    )
                    % {
                        "path": database,
                        "applied": state.applied_index,
                        "first": store.first_index,
                    }
                )
            if store.last_index > state.applied_index:
                last = store.term(store.last_index), store.last_index
    written = max(path.stat().st_mtime for path in database.parent.glob(f"{database.name}*"))
    return Found(
        alias,
        database,
        state.applied_index,
        last[1],
        last[0],
        datetime.fromtimestamp(written).astimezone(),
        others,
    )


def check_others(found: Sequence[Found]) -> None:
    """Refuse while another member runs: both would go on, each without the other's writes."""
    for name, address in {item for each in found for item in each.others.items()}:
        with requests.Session() as session:
            session.trust_env = False
            try:
                session.get(f"{address}/raft/v1/health/live", timeout=ANSWER_S)
            except requests.RequestException:
                continue
        raise CommandRefused(
            gettext(
                "Node %(name)s answers at %(address)s, so it is not gone. If a majority can be started again, do that. "
                "If not, stop the raftnode of %(name)s for good; it can join later, with an empty DATA_DIR."
            )
            % {"name": name, "address": address}
        )


@contextmanager
def stopped_node() -> Iterator[None]:
    """While the block lasts, no raftnode of this machine runs."""
    lock = DataDirLock(get_settings().data_dir)
    try:
        lock.acquire()
    except StartRefused as refusal:
        raise CommandRefused(
            gettext(
                "Nothing was changed, since the raftnode of this machine is running (or another raftctl recover "
                "is). Look whether the cluster has a leader: manage.py raftctl status. If it has one, there is "
                "nothing to recover. If most machines are gone for good, stop the raftnode and run this command "
                "again."
            )
        ) from refusal
    try:
        yield
    finally:
        lock.release()


def recover(found: Found) -> Path | None:
    """Make this machine a cluster of one for this database; where the old log is, if there was one."""
    settings, group = get_settings(), group_of(found.alias)
    try:
        _apply_rest(settings.group_dir(group), found.database)
        return _begin_anew(settings, group, found.database)
    except (sqlite3.Error, EnvironmentFault, StorageError, OSError) as error:
        raise CommandRefused(
            gettext(
                "%(path)s could not be recovered: %(error)s. Nothing is lost; mend that and run the command again."
            )
            % {"path": found.database, "error": f"{error}".rstrip(".")}
        ) from error


def _read(database: Path, node_id: str) -> tuple[AppliedState, dict[str, str]]:
    state = None
    try:
        if database.exists():
            with closing(connect_read_only(database)) as connection:
                state = read_state(connection)
                rows = read_members(connection) if state is not None else ()
    except (sqlite3.Error, EnvironmentFault) as error:
        raise CommandRefused(
            gettext("%(path)s cannot be read: %(error)s.") % {"path": database, "error": error}
        ) from error
    if state is None or not state.cluster_id:
        raise CommandRefused(
            gettext(
                "%(path)s is no database of a cluster. To begin a cluster with an ordinary file: manage.py raftctl "
                "adopt FILE."
            )
            % {"path": database}
        )
    return state, {
        member_name(row.node_id): row.url
        for row in rows
        if row.url and member_name(row.node_id) != node_id
    }


def _open_log(folder: Path) -> WriteAheadLog:
    try:
        return WriteAheadLog.open(folder)
    except (StorageError, OSError) as error:
        raise CommandRefused(
            gettext("The log in %(path)s cannot be used: %(error)s")
            % {"path": folder, "error": error}
        ) from error


def _apply_rest(group_dir: Path, database: Path) -> None:
    """Bring all that the log holds into the database.

    What the others had not confirmed is part of it: this machine cannot tell that any more, and a write that was
    acknowledged may be among it.
    """
    if not (group_dir / "log").exists():
        return
    with closing(_open_log(group_dir / "log")) as log, closing(open_database(database)) as live:
        applier = Applier(live)
        applier.prepare()
        applier.find_file = GivenFiles(group_dir / "given", database).find
        apply_log(applier, log, log.last_index)


def _begin_anew(settings: Settings, group: str, database: Path) -> Path | None:
    """A new log behind what the database shows, for a cluster of one; where the old one is now."""
    group_dir = settings.group_dir(group)
    new = group_dir.with_name(f"{group}.new")
    shutil.rmtree(new, ignore_errors=True)
    identity = with_cluster(
        open_identity(new, group=group, node_id=settings.node_id), os.urandom(CLUSTER_ID_BYTES)
    )
    write_identity(new, identity)
    with closing(open_database(database, timeout_s=LOCK_S)) as live:
        state = read_state(live)
        assert state is not None
        with closing(_open_log(new / "log")) as log:
            members = Membership(voters=frozenset({settings.node_id}))
            base = SnapshotMeta(state.applied_index, state.applied_term, state.time_ms, members)
            align(log, base)
        _name_cluster(live, identity, settings)
    # Between the two the node has no folder: it refuses to start, and this command goes on from there.
    left = None
    if group_dir.exists():
        left = group_dir.with_name(f"{group}.before-{identity.cluster_id.hex()[:8]}")
        group_dir.rename(left)
    new.rename(group_dir)
    sync_folder(settings.data_dir)
    return left


def _name_cluster(live: sqlite3.Connection, identity: Identity, settings: Settings) -> None:
    """Have the database belong to the new cluster, with this machine as its only member."""
    live.execute("PRAGMA synchronous = FULL")
    live.execute("BEGIN IMMEDIATE")
    live.execute(f"UPDATE main.{STATE} SET cluster_id = ?", (identity.cluster_id,))
    live.execute(f"DELETE FROM main.{MEMBER}")
    live.execute(
        f"INSERT INTO main.{MEMBER} (node_id, url, incarnation) VALUES (?, ?, ?)",
        (settings.node_id, settings.url, identity.incarnation),
    )
    live.execute("COMMIT")
