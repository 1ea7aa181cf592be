"""Replaces one database of a running cluster with a SQLite file.

1. `begin_restore` makes sure that no other restore runs on this machine.
2. `PendingRestore.prepare` copies the file and makes it replicable (see `ops/adoption/adopt.py`).
3. `PendingRestore.send` uploads it to the members, until a majority of the voters has it on disk.
4. `PendingRestore.commit` proposes one entry that names the file by its digest. Each node replaces
   its database by the file when it applies that entry.

Steps 1 and 2 belong to planning, and steps 3 and 4 to execution. A member that did not receive the
file fetches a snapshot from another member instead.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.applier import remove_database
from raftdjango.backends.sqlite3.apply_errors import raise_apply_error
from raftdjango.client import proposal_ids
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.data_dir import layout
from raftdjango.entries import RESTORE_FORMAT_VERSION, Command, Restore, encode_command
from raftdjango.exceptions import CommitUncertain
from raftdjango.fileio.durable import sync_file
from raftdjango.fileio.transfer import CHUNKS_IN_FLIGHT_MAX, digest_of
from raftdjango.node.database.uploads import finalize_upload
from raftdjango.node.link.calls import Upload
from raftdjango.node.link.remote import Caller
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.health.status import get_status, wait_for_leader, wait_until_open
from raftdjango.ops.local_node import node_client
from raftdjango.ops.parallel import map_in_threads
from raftdjango.ops.restore.shard_files import check_is_of_shard, check_keys
from raftdjango.ops.restore.undo import DatabaseCheck
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.fileio.progress import Progress

CHUNK_BYTES = 768 * 1024
"""The data in one request. With its envelope it must stay below nginx's default limit, 1 MiB."""
KEPT_MS = 24 * 3600 * 1000
"""For how long, in cluster time, members keep an uploaded file that no entry has named yet."""
APPLY_TIMEOUT_S = 600.0
"""How long to wait until the entry is committed. Replacing the database may take longer."""


class Recipient(NamedTuple):
    """A member of the cluster that has to receive the file."""

    name: str
    address: str
    voter: bool


class PendingRestore:
    """One restore in progress. The caller runs `prepare`, `send` and `commit`, in this order."""

    def __init__(self, alias: str, path: Path, timeout_s: float) -> None:
        self._alias = alias
        self._timeout_s = timeout_s
        self.path = path
        """The prepared file, which the caller may read for a preview until `send`."""
        self.size = 0
        """Its size in bytes."""
        self._until_ms = sys.maxsize
        self.check = DatabaseCheck(alias)
        """The integrity check of the current database, which the undo backup needs."""

    def prepare(self, source: Path, progress: Progress) -> None:
        """Make a replicable copy of `source`, or raise `OperationAborted` with all obstacles."""
        wait_for_leader(self._alias, timeout_s=self._timeout_s, level=RESTORE_FORMAT_VERSION)
        if source.exists() and source.samefile(database_path(self._alias)):
            raise OperationAborted(
                gettext(
                    "%(path)s is this machine's database of the cluster already. Name another file."
                )
                % {"path": source}
            )
        prepare_file(source, self.path, self._alias, progress)
        self.size = self.path.stat().st_size
        check_is_of_shard(self._alias, self.path)

    def send(self, on_read: Progress, on_sent: Progress) -> tuple[bytes, list[str]]:
        """Upload the file to the other members. Fail unless a majority of the voters has it.

        Return the file's digest, and a message for each member that did not receive it.
        """
        if self._alias == KEYS_ALIAS:
            check_keys(self.path)
        sync_file(self.path)
        digest = digest_of(self.path, on_read)
        status = wait_until_open(self._alias, timeout_s=self._timeout_s)
        members = [
            Recipient(row["id"], row["address"], bool(row["voter"]))
            for row in status["members"]
            if row["wanted"] != "leaving"
        ]
        until_ms = self._until_ms = node_client(self._alias).cluster_time_ms() + KEPT_MS
        others = [member for member in members if member.name != status["node"]]
        errors = FileUpload(self._alias, self.path, digest, until_ms).send(others, on_sent)
        voters_without_file = sum(member.voter and member.name in errors for member in others)
        voters = sum(member.voter for member in members)
        failures = [f"{name}: {error}" for name, error in errors.items()]
        if 2 * (voters - voters_without_file) <= voters:
            raise OperationAborted(
                gettext(
                    "Nothing was changed, since too few members have received the file. Mend "
                    "this, and run the command again:\n%(troubles)s"
                )
                % {"troubles": "\n".join(f"  * {failure}" for failure in failures)}
            )
        finalize_upload(self.path, digest, until_ms)
        return digest, failures

    def commit(self, digest: bytes) -> int:
        """Propose the entry that replaces the database, and return its log index.

        This returns once this machine has applied the entry.
        """
        client = node_client(self._alias)
        proposal_id = proposal_ids.next()
        # The operator may have taken a day to answer, and no node could apply it without the file.
        if (now_ms := client.cluster_time_ms()) >= self._until_ms:
            raise OperationAborted(
                gettext(
                    "Nothing was changed, since the members keep the file only for a day. Run the "
                    "command again."
                )
            )
        expires_at_ms = min(now_ms + int(2000 * APPLY_TIMEOUT_S), self._until_ms)
        command = encode_command(Command(proposal_id, expires_at_ms, Restore(digest)))
        try:
            outcome = client.propose(
                proposal_id, command, timeout_s=APPLY_TIMEOUT_S, wait_while_applying=True
            )
        except CommitUncertain as uncertain:
            raise OperationAborted(
                gettext(
                    "It is not known yet whether the file replaces the database: %(error)s See "
                    "whether this machine still applies it: manage.py raftctl status."
                )
                % {"error": uncertain}
            ) from uncertain
        raise_apply_error(outcome)
        note(self._alias, "restore", f"The database was restored at entry {outcome.log_index:,}.")
        return int(outcome.log_index)


@contextmanager
def begin_restore(alias: str, *, timeout_s: float) -> Iterator[PendingRestore]:
    """Take this machine's lock for restores, and delete the prepared file when the context ends."""
    directory = get_settings().group_dir(group_of(alias)) / layout.UPLOADS_DIR
    # Raises `Unreachable` before any work is done if no raftnode is running.
    get_status(alias, timeout_s=timeout_s, may_start=True)
    import fcntl  # Windows has no fcntl, but imports this module for raftctl and Celery's tasks.

    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / layout.PREPARED_RESTORE
    descriptor = os.open(
        directory / layout.RESTORE_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
    )
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise OperationAborted(
                gettext(
                    "Another raftctl restore or adopt runs on this machine. Wait for it to end."
                )
            ) from error
        try:
            restore = PendingRestore(alias, path, timeout_s)
            with closing(restore.check):
                yield restore
        finally:
            remove_database(path)
    finally:
        os.close(descriptor)


class FileUpload:
    """The upload of one file to several members at the same time."""

    def __init__(self, alias: str, path: Path, digest: bytes, until_ms: int) -> None:
        self._caller = Caller.of_machine(get_settings(), group_of(alias))
        self._name = get_settings().node_id.encode()
        self._path = path
        self._digest = digest
        self._until_ms = until_ms
        self._size = path.stat().st_size
        self._sent: dict[str, int] = {}

    def send(self, members: list[Recipient], progress: Progress) -> dict[str, str]:
        """Upload the file, and return the errors of the members that lack it, by name."""

        def try_to_send(member: Recipient) -> str:
            try:
                self._send(member, progress)
            except OSError as error:
                return str(error)
            finally:
                self._sent.pop(member.name, None)
            return ""

        errors = map_in_threads(try_to_send, members)
        return {member.name: error for member, error in zip(members, errors, strict=True) if error}

    def _send(self, member: Recipient, progress: Progress) -> None:
        def send_chunk(offset: int) -> int:
            data = os.pread(file.fileno(), CHUNK_BYTES, offset)
            upload = Upload(self._until_ms, self._name, self._digest, self._size, offset, data)
            return node.call_blocking(upload).offset

        arrived = 0
        window = CHUNKS_IN_FLIGHT_MAX
        with (
            self._caller.member(member.name, member.address) as node,
            self._path.open("rb") as file,
        ):
            while offsets := range(arrived, self._size, CHUNK_BYTES)[:window]:
                # The member replies with the number of bytes it has. After a restart, that is
                # fewer than were sent.
                arrived = self._sent[member.name] = max(map_in_threads(send_chunk, offsets))
                if arrived <= offsets[-1]:
                    window = 1
                progress(min(self._sent.values()), self._size)
