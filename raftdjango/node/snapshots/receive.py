"""Takes a copy of another member's database, where the log alone cannot make this one complete.

A database is lost, a member was away for so long that the others have forgotten what it lacks, or a machine
joins, which is let in first.
First the log is made to go on from the copy, then the copy comes into the database file, in one
transaction: workers may have it open.  If this process ends in between, the next start finds a
database that ends before the log begins, and takes another copy.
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
from functools import partial
from typing import TYPE_CHECKING

import requests

from raftcore.codec import decode_snapshot_meta
from raftcore.errors import Malformed
from raftcore.starting import align
from raftcore.storage.wal import WriteAheadLog
from raftdjango.applier import Applier, EnvironmentFault, open_database
from raftdjango.applier.database import remove_database
from raftdjango.applier.restoring import copy_into
from raftdjango.entries import LEVEL, member_name
from raftdjango.node.bootstrap.decisions import NO_MEMBER, configured_identity, removed
from raftdjango.node.data_dir import open_identity, with_cluster, write_identity
from raftdjango.node.errors import StartRefused
from raftdjango.node.free_space import is_full, shortage
from raftdjango.node.legacy_workers import applier_waits
from raftdjango.node.raft.applier_runner import apply_log
from raftdjango.node.startup_checks import forget_stop_index
from raftdjango.node.transport.calls import Caller, CallRefused, Peer
from raftdjango.node.transport.signing import SignatureRefused, Signer
from raftdjango.node.transport.transport import copy_path, members_path
from raftdjango.node.verify.divergence_marker import mark_replaced
from raftdjango.node.versions import differences, versions
from raftdjango.wire.peer_pb2 import Batch, CopyPart

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.conf import Settings
    from raftdjango.node.members.table import MemberRow
    from raftdjango.wire.peer_pb2 import Join

logger = logging.getLogger("raftdjango.node")

RESPONSE_TIMEOUT_S = 10.0
ASK_AGAIN_S = 0.5
"""While a peer is making its copy, and between rounds in which no peer had one."""
PROGRESS_S = 5.0
LOCK_WAIT_S = 2.0
"""For the write lock, beyond the time that workers have to give way."""
PEER_TIMEOUT_S = 15.0
"""After so long without a piece another peer is asked: one that is frozen takes its time to fail."""


class UnusableSnapshot(Exception):
    """This peer gives no copy that would do; says why."""


class SnapshotReceiver:
    """One group's.  `fetch` and `install` are for a thread; `stop` ends `fetch` soon."""

    def __init__(
        self,
        settings: Settings,
        group: str,
        database: Path,
        *,
        index_min: int = 0,
        join: Join | None = None,
        members: Iterable[MemberRow] = (),
    ) -> None:
        """An older copy than of `index_min` would not do.  `join`: this machine is no member yet.

        `members` are asked after the nodes of the settings, which may lack those that joined later.
        """
        nodes = [*settings.nodes.items(), *((member_name(row.node_id), row.url) for row in members)]
        self._database = database
        self._index_min = index_min
        self._join = join
        self._lock_wait_s = settings.lock_yield_ms / 1000 + LOCK_WAIT_S
        self._group_dir = settings.group_dir(group)
        self._path = self._group_dir / "copy.taken"
        self._identity = open_identity(self._group_dir, group=group, node_id=settings.node_id)
        self._peers = [
            Peer(node_id, [url], copy_path(group), ca_file=settings.ca_file)
            for node_id, url in dict.fromkeys(nodes)
            if node_id != settings.node_id
        ]
        self._signer = Signer(group, settings.node_id, settings.secret, settings.secret_fallbacks)
        identity = self._identity
        self._sender = configured_identity(
            group, settings.node_id, settings.nodes, identity.incarnation, identity.cluster_id
        )
        self._meta: SnapshotMeta | None = None
        """Of the copy that is here."""
        self.is_too_old = False
        """Whether `install` has dropped the copy, since workers would have gone back in time."""
        self._stop = threading.Event()

    def stop(self) -> None:
        """Give up."""
        self._stop.set()

    def fetch(self) -> bool:
        """Ask one peer after the other until a copy is here; False: told to stop before, or not expected."""
        if self._join is None:
            logger.warning(
                "%s needs a copy of another node's database. Asking them for one as of index %d or later.",
                self._database,
                self._index_min,
            )
        elif not self._join.if_expected:
            logger.info(
                "Asking %s to let this machine join their cluster. Where there is none yet, start its "
                "first nodes without --join.",
                ", ".join(peer.node_id for peer in self._peers),
            )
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
                    if self._join is not None and self._join.if_expected:
                        continue
                    if logged.get(peer) != str(error):
                        logged[peer] = str(error)
                        what = "a copy of the database" if self._join is None else "a place"
                        logger.warning(
                            "%s does not give this machine %s: %s", peer.node_id, what, error
                        )
                    continue
                return self._meta is not None
            if self._join is not None and self._join.if_expected:
                break
        return False

    def _is_removed(self, refusal: CallRefused) -> bool:
        """Whether a peer that knows of this machine's time as a member says that it is none."""
        return (
            self._join is None
            and refusal.code in NO_MEMBER
            and refusal.sender is not None
            and refusal.sender.cluster == self._identity.cluster_id
            and refusal.applied_index >= self._index_min
        )

    def install(self, applied_index: int = 0) -> None:
        """Put the copy that is here in the place of the database; neither may be in use by this process.

        `shown`: the last entry that this node has applied.  Harmless when called again, also after a failure,
        such as `Locked`: another program keeps the write lock.
        """
        if not self._path.exists():
            return
        with closing(WriteAheadLog.open(self._group_dir / "log")) as log:
            align(log, self._meta)
            # No further than `shown`: later entries may never be committed.
            last = min(applied_index, log.last_index)
            if self._meta is not None and self._meta.index < last:
                self.is_too_old = not (
                    log.first_index <= self._meta.index + 1 and self._catch_up(log, last)
                )
        if self.is_too_old:
            remove_database(self._path)
            return
        forget_stop_index(self._group_dir)
        source = sqlite3.connect(f"{self._path.as_uri()}?immutable=1", uri=True)
        with closing(source), closing(open_database(self._database)) as target:
            # Durably: the log lacks these entries, and a peer may need this node's vote to give them again.
            copy_into(target, source, partial(applier_waits, self._group_dir), self._lock_wait_s)
        mark_replaced(self._group_dir)
        remove_database(self._path)

    def _catch_up(self, log: WriteAheadLog, last: int) -> bool:
        """Apply to the copy what this node has applied while it came; False if that fails, as a restore does."""
        with closing(open_database(self._path)) as copy:
            try:
                applier = Applier(copy)
                applier.prepare()
                apply_log(applier, log, last)
            except EnvironmentFault as fault:
                logger.warning("The copy cannot catch up with %s: %s", self._database, fault)
                return False
            # Unlike closing, this fails if the file does not get all that is in SQLite's write-ahead log.
            copy.execute("PRAGMA journal_mode = DELETE")
        return True

    def _fetch(self, peer: Peer) -> SnapshotMeta | None:
        """Bring a peer's copy to the path, durable or not; None: told to stop."""
        if self._join is not None:
            self._request_membership(peer, self._join)
        caller = Caller(RESPONSE_TIMEOUT_S, peer, self._signer)
        try:
            while not (head := self._ask(caller, CopyPart(index_min=self._index_min))).name:
                if self._stop.wait(ASK_AGAIN_S):
                    return None
            if not self._wait_for_space(head.size):
                return None
            meta = decode_snapshot_meta(head.meta)
            began = time.monotonic()
            if not self._download(caller, head):
                return None
        except OSError as error:
            if not is_full(error, self._group_dir):
                raise
            # The next attempt begins by waiting for room.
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

    def _download(self, caller: Caller, head: CopyPart) -> bool:
        """Write the pieces of a copy to the path; False: told to stop."""
        digest, offset, logged_at = hashlib.sha256(), 0, time.monotonic()
        with self._path.open("wb") as file:
            while offset < head.size:
                part = self._ask(caller, CopyPart(name=head.name, offset=offset))
                if self._stop.is_set():
                    return False
                if not part.data:
                    raise UnusableSnapshot("it ends too early")
                file.write(part.data)
                os.fsync(file.fileno())  # Piece by piece: other groups' logs use this disk.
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
        """Until a copy of this size fits, and once more on its way into the database; False: told to stop."""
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
        """Become a member by way of this peer; remembered, so that it is asked once."""
        join.versions.update(versions())
        join.level = LEVEL
        path = members_path(self._identity.group)
        asked = Peer(peer.node_id, [peer.url], path, ca_file=peer.ca_file)
        caller = Caller(RESPONSE_TIMEOUT_S, asked, self._signer)
        try:
            reply = caller.post(Batch(join=join).SerializeToString(), self._sender)
        except requests.RequestException as error:
            raise ConnectionError(f"it does not answer ({type(error).__name__})") from error
        finally:
            caller.stop()
        if reply.join is None or not reply.sender.cluster:
            raise UnusableSnapshot("its answer is none")
        self._identity = with_cluster(self._identity, reply.sender.cluster)
        write_identity(self._group_dir, self._identity)
        self._sender = replace(self._sender, cluster=reply.sender.cluster)
        self._index_min, self._join = reply.join.index, None
        logger.info("%s has let this machine in; the database comes next", peer.node_id)
        for difference in differences(peer.node_id, reply.join.versions):
            logger.warning("%s", difference)

    def _ask(self, caller: Caller, wanted: CopyPart) -> CopyPart:
        """One piece; a connection that breaks is tried again, from where it was."""
        request = Batch(copy=wanted).SerializeToString()
        give_up_at = time.monotonic() + PEER_TIMEOUT_S
        while True:
            try:
                reply = caller.post(request, self._sender)
            except requests.RequestException as error:
                is_over = not wanted.name or time.monotonic() > give_up_at
                if is_over or self._stop.wait(ASK_AGAIN_S):
                    raise ConnectionError(f"it does not answer ({type(error).__name__})") from error
                continue
            if reply.sender.cluster != self._identity.cluster_id:
                raise UnusableSnapshot("it belongs to another cluster")
            if reply.copy is None:
                raise UnusableSnapshot("its answer is none")
            if reply.copy.refusal:
                raise UnusableSnapshot(reply.copy.refusal)
            return reply.copy
