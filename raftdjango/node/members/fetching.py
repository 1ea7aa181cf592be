"""Fetches and installs another member's snapshot when the log cannot complete this database.

That is needed when the database was lost, when the others have compacted entries that this node
lacks, and when a machine joins. A joining machine first asks to become a member.

Installing has two steps. First the log is adjusted to continue from the snapshot. Then the snapshot
is copied into the database file, in one transaction, because workers may have that file open. If
the process dies between the steps, the next start finds a database that ends before the log begins,
and fetches a snapshot again. A damaged file is moved away, and a new one takes the snapshot.
"""

from __future__ import annotations

import hashlib
import logging
import os
import sqlite3
import threading
import time
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

import requests

from raftcore.codec import decode_snapshot_meta
from raftcore.errors import Malformed
from raftcore.starting import align
from raftdjango.applier import Applier, EnvironmentFault, Gate, open_database
from raftdjango.applier.database import remove_database
from raftdjango.applier.restoring import copy_into
from raftdjango.client.damage_report import drop_damage_report
from raftdjango.entries import LEVEL, member_name
from raftdjango.files.space import is_full, shortage
from raftdjango.node.data_dir import open_identity, with_cluster, write_identity
from raftdjango.node.database.applier_runner import apply_log
from raftdjango.node.database.aside import is_lost, set_database_aside
from raftdjango.node.database.divergence_marker import mark_replaced
from raftdjango.node.errors import StartRefused
from raftdjango.node.link.client import CallRefused, Peer, PostClient, describe_failure
from raftdjango.node.link.inquiries import ask_for_facts
from raftdjango.node.link.roster import (
    FIRST_MEMBER,
    NO_MEMBER,
    configured_identity,
    removed,
)
from raftdjango.node.link.signing import SignatureRefused, Signer
from raftdjango.node.link.transport import copy_path, members_path, messages_path
from raftdjango.node.members.versions import differences, versions
from raftdjango.node.raft.opening import open_log
from raftdjango.node.raft.stuck.decision import rejections_in
from raftdjango.node.startup_checks import forget_stop_index
from raftdjango.sql.integrity import may_be_damage
from raftdjango.wire.old_releases import OLD_PEER
from raftdjango.wire.peer_pb2 import Batch, ClusterFacts, CopyPart

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from raftcore.storage.wal import WriteAheadLog
    from raftcore.types import SnapshotMeta
    from raftdjango.conf import Settings
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import Join

logger = logging.getLogger("raftdjango.node")

RESPONSE_TIMEOUT_S = 10.0
ASK_AGAIN_S = 0.5
"""The pause between two requests while a peer creates its snapshot, and between two rounds over all
peers.
"""
PROGRESS_S = 5.0
LOCK_WAIT_S = 2.0
"""How long to wait for SQLite's write lock, in addition to the time that workers have to yield."""
PEER_TIMEOUT_S = 15.0
"""After this long without a piece, the next peer is asked. A frozen peer takes long to fail."""


class UnusableSnapshot(Exception):
    """This peer cannot provide a usable snapshot. The message says why."""


class SnapshotReceiver:
    """Fetches and installs one snapshot. `fetch` and `install` block, so run them in a thread."""

    def __init__(
        self,
        settings: Settings,
        group: str,
        database: Path,
        *,
        index_min: int = 0,
        join: Join | None = None,
        members: Iterable[MemberRow] = (),
        identity_dir: Path | None = None,
    ) -> None:
        """The snapshot must be as of `index_min` or later. Pass `join` if this node is no member.

        The nodes in the settings are asked first, then `members`, which also has the machines that
        joined later. `identity_dir` has the identity under which to ask, if that is a new one.
        """
        nodes = [*settings.nodes.items(), *((member_name(row.node_id), row.url) for row in members)]
        self._database = database
        self._index_min = index_min
        self._join = join
        self._lock_wait_s = settings.lock_yield_ms / 1000 + LOCK_WAIT_S
        self._group_dir = settings.group_dir(group)
        self._path = self._group_dir / "copy.taken"
        self._identity_dir = identity_dir or self._group_dir
        self.identity = open_identity(self._identity_dir, group=group, node_id=settings.node_id)
        self._peers = [
            Peer(node_id, [url], copy_path(group), ca_file=settings.ca_file)
            for node_id, url in dict.fromkeys(nodes)
            if node_id != settings.node_id
        ]
        self._signer = Signer(group, settings.node_id, settings.secret, settings.secret_fallbacks)
        identity = self.identity
        self._sender = configured_identity(
            group, settings.node_id, settings.nodes, identity.incarnation, identity.cluster_id
        )
        self._meta: SnapshotMeta | None = None
        """The index, term and membership of the snapshot, once it is downloaded."""
        self.is_too_old = False
        """Whether `install` discarded the snapshot, because workers would have seen older data."""
        self.is_first_member = False
        """Whether a member has answered that this machine need not join."""
        self.kept: Path | None = None
        """Where `install` has put a damaged database."""
        self._is_set_aside = False
        self._refusals: dict[Peer, str] = {}
        self._stop = threading.Event()

    def waits_for(self) -> str:
        """Return what keeps the peers from giving a copy, to end a line. Any thread may ask."""
        names: dict[str, dict[str, None]] = {}
        for peer, why in list(self._refusals.items()):
            names.setdefault(why, {})[peer.node_id] = None
        refusals = [f"{', '.join(peers)}: {why}" for why, peers in names.items()]
        return f", and waits ({'; '.join(refusals)})" if refusals else ""

    def stop(self) -> None:
        """Make `fetch` return soon. Any thread may call this."""
        self._stop.set()

    def fetch(self) -> bool:
        """Ask the peers in turn until a snapshot is downloaded.

        Return False after `stop`, if this node need not join, or if it was started without
        `--join` and no peer admits it.
        """
        self._log_beginning()
        logged: dict[Peer, str] = {}
        while not self._stop.wait(ASK_AGAIN_S if logged else 0):
            for peer in self._peers:
                try:
                    self._meta = self._fetch(peer)
                except (
                    UnusableSnapshot,
                    CallRefused,
                    SignatureRefused,
                    Malformed,
                    ConnectionError,
                ) as error:
                    if isinstance(error, CallRefused) and self._is_removed(error):
                        raise StartRefused(removed(self._sender.node_id)) from error
                    self._refusals[peer] = str(error).rstrip(".")
                    if self.is_first_member:
                        return False
                    if self._join is not None and self._join.is_empty:
                        continue
                    if logged.get(peer) != str(error):
                        logged[peer] = str(error)
                        what = "a copy of the database" if self._join is None else "a place"
                        logger.warning(
                            "%s does not give this machine %s: %s", peer.node_id, what, error
                        )
                    continue
                return self._meta is not None
            if self._join is not None and self._join.is_empty:
                break
        return False

    def _log_beginning(self) -> None:
        if self._join is None:
            logger.warning(
                "%s needs a copy of another node's database. Asking them for one as of index %d "
                "or later.",
                self._database,
                self._index_min,
            )
        elif not self._join.is_empty and not self._join.replaces:
            logger.info(
                "Asking %s to let this machine join their cluster. Where there is none yet, "
                "start its first nodes without --join.",
                ", ".join(peer.node_id for peer in self._peers),
            )

    def _is_removed(self, refusal: CallRefused) -> bool:
        """Return whether the refusal proves that this node was removed from the cluster.

        It does if the peer is of this cluster and has applied at least `index_min`.
        """
        return (
            self._join is None
            and refusal.code in NO_MEMBER
            and refusal.sender is not None
            and refusal.sender.cluster == self.identity.cluster_id
            and refusal.applied_index >= self._index_min
        )

    def install(self, applied_index: int = 0, *, is_damaged: bool = False) -> None:
        """Replace the database with the downloaded snapshot. The group must be closed.

        `applied_index` is the last entry that this node has applied. Raise `Locked` if another
        program keeps SQLite's write lock. It is safe to call this again, also after an error.
        """
        if not self._path.exists():
            return
        with closing(open_log(self._group_dir)) as log:
            align(log, self._meta)
            # Go no further than `applied_index`: later entries may never be committed.
            last = min(applied_index, log.last_index)
            if self._meta is not None and self._meta.index < last:
                self.is_too_old = not (
                    log.first_index <= self._meta.index + 1 and self._catch_up(log, last)
                )
        if self.is_too_old:
            remove_database(self._path)
            return
        forget_stop_index(self._group_dir)
        if is_damaged or is_lost(self._database):
            self._set_aside()
        try:
            self._copy_into_database()
        except (sqlite3.Error, UnicodeDecodeError) as error:
            if self._is_set_aside or not may_be_damage(error):
                raise
            self._set_aside()
            self._copy_into_database()
        mark_replaced(self._group_dir)
        drop_damage_report(self._group_dir)
        remove_database(self._path)

    def _set_aside(self) -> None:
        if not self._is_set_aside:
            self.kept = set_database_aside(self._database)
            self._is_set_aside = True

    def _copy_into_database(self) -> None:
        source = sqlite3.connect(f"{self._path.as_uri()}?immutable=1", uri=True)
        with closing(source), closing(open_database(self._database)) as target:
            # The copy must be durable, since the log lacks these entries. A peer could send them
            # again only as the leader, and may need this node's vote to become that.
            copy_into(target, source, self._lock_wait_s)

    def _catch_up(self, log: WriteAheadLog, last: int) -> bool:
        """Apply to the snapshot the entries that this node has applied during the download.

        Return False if that fails, as it does when one of the entries is a restore.
        """
        with closing(open_database(self._path)) as copy:
            try:
                applier = Applier(copy)
                applier.prepare()
                applier.gate = Gate(rejections_in(log, applier.state.applied_index))
                apply_log(applier, log, last)
            except EnvironmentFault as fault:
                logger.warning("The copy cannot catch up with %s: %s", self._database, fault)
                return False
            # Unlike closing, this raises if SQLite cannot move its whole write-ahead log into the
            # file.
            copy.execute("PRAGMA journal_mode = DELETE")
        return True

    def _fetch(self, peer: Peer) -> SnapshotMeta | None:
        """Download this peer's snapshot and return its metadata, or None after `stop`."""
        if self._join is not None:
            self._request_membership(peer, self._join)
        caller = PostClient(RESPONSE_TIMEOUT_S, peer, self._signer)
        try:
            while not (head := self._ask(caller, CopyPart(index_min=self._index_min))).name:
                if self._stop.wait(ASK_AGAIN_S):
                    return None
            if not self._wait_for_space(head.size):
                return None
            self._refusals.clear()
            meta = decode_snapshot_meta(head.meta)
            began = time.monotonic()
            if not self._download(caller, head):
                return None
        except OSError as error:
            if not is_full(error, self._group_dir):
                raise
            # The next attempt begins by waiting for free space.
            raise UnusableSnapshot("this machine's disk is full") from error
        finally:
            caller.stop()
        logger.info(
            "Took a copy of the database from %s, as of index %d: %d MiB in %.1f s",
            peer.node_id,
            meta.index,
            head.size >> 20,
            time.monotonic() - began,
        )
        return meta

    def _download(self, caller: PostClient, head: CopyPart) -> bool:
        """Write the pieces of a snapshot to the local file. Return False after `stop`."""
        digest, offset, logged_at = hashlib.sha256(), 0, time.monotonic()
        with self._path.open("wb") as file:
            while offset < head.size:
                part = self._ask(caller, CopyPart(name=head.name, offset=offset))
                if self._stop.is_set():
                    return False
                if not part.data:
                    raise UnusableSnapshot("it ends too early")
                file.write(part.data)
                # Sync each piece, since one large sync would stall the logs of other groups on this
                # disk.
                os.fsync(file.fileno())
                digest.update(part.data)
                offset += len(part.data)
                if time.monotonic() - logged_at > PROGRESS_S:
                    logged_at = time.monotonic()
                    logger.info(
                        "%d of %d MiB of the database are here", offset >> 20, head.size >> 20
                    )
        if digest.digest() != head.digest:
            raise UnusableSnapshot("it was damaged on its way")
        return True

    def _wait_for_space(self, size: int) -> bool:
        """Wait until the snapshot fits twice: as a file, and on its way into the database.

        Return False after `stop`.
        """
        remove_database(self._path)
        folders = self._group_dir, self._database.resolve().parent
        has_warned = False
        while why := shortage(folders, 2 * size, 1):
            if not has_warned:
                has_warned = True
                logger.warning("A copy of %d MiB has to wait for room: %s", size >> 20, why)
            if self._stop.wait(ASK_AGAIN_S):
                return False
        return True

    def _request_membership(self, peer: Peer, join: Join) -> None:
        """Ask this peer to admit this machine, and save the id of its cluster."""
        join.versions.update(versions())
        join.level = LEVEL
        group = self.identity.group
        asked = Peer(peer.node_id, [peer.url], members_path(group), ca_file=peer.ca_file)
        greeted = Peer(peer.node_id, [peer.url], messages_path(group), ca_file=peer.ca_file)
        caller = PostClient(RESPONSE_TIMEOUT_S, asked, self._signer)
        try:
            # A member of an old release would give this machine any name that it asks for.
            if ask_for_facts(greeted, self._signer, self._sender, ClusterFacts()) is None:
                raise UnusableSnapshot(OLD_PEER)
            reply = caller.post(Batch(join=join).SerializeToString(), self._sender)
        except requests.RequestException as error:
            raise ConnectionError(describe_failure(error)[1]) from error
        except CallRefused as refusal:
            is_answer = refusal.sender is not None and refusal.detail.startswith(FIRST_MEMBER)
            self.is_first_member = is_answer and not join.replaces
            raise
        finally:
            caller.stop()
        if reply.join is None or not reply.sender.cluster:
            raise UnusableSnapshot("its answer is none")
        if join.replaces and self.identity.cluster_id not in {b"", reply.sender.cluster}:
            raise UnusableSnapshot("it belongs to another cluster")
        self.identity = with_cluster(self.identity, reply.sender.cluster)
        write_identity(self._identity_dir, self.identity)
        self._sender = replace(self._sender, cluster=reply.sender.cluster)
        self._index_min, self._join = reply.join.index, None
        logger.info("%s has let this machine in; the database comes next", peer.node_id)
        for difference in differences(peer.node_id, reply.join.versions):
            logger.warning("%s", difference)

    def _ask(self, caller: PostClient, wanted: CopyPart) -> CopyPart:
        """Send one request and return the response.

        The request for a piece is retried if the connection breaks, so that the download resumes.
        """
        request = Batch(copy=wanted).SerializeToString()
        give_up_at = time.monotonic() + PEER_TIMEOUT_S
        while True:
            try:
                reply = caller.post(request, self._sender)
            except requests.RequestException as error:
                is_over = not wanted.name or time.monotonic() > give_up_at
                if is_over or self._stop.wait(ASK_AGAIN_S):
                    raise ConnectionError(describe_failure(error)[1]) from error
                continue
            if reply.sender.cluster != self.identity.cluster_id:
                raise UnusableSnapshot("it belongs to another cluster")
            if reply.copy is None:
                raise UnusableSnapshot("its answer is none")
            if reply.copy.refusal:
                raise UnusableSnapshot(reply.copy.refusal)
            return reply.copy
