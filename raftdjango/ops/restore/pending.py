"""Replaces one database of a running cluster with a SQLite file.

1. `begin_restore` ensures that no other restore is running on this machine.
2. `PendingRestore.prepare` copies the file and makes it replicable (see `ops/adoption/adopt.py`).
3. `PendingRestore.send` uploads the file to the members. A majority of the voters must store it.
4. `PendingRestore.commit` proposes an entry that identifies the file by its digest. Each node
   replaces its database with the file when it applies that entry.

Steps 1 and 2 belong to planning, and steps 3 and 4 to execution. A member that did not receive the
file fetches a snapshot from another member instead.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.sqlite3.apply_errors import raise_apply_error
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION, Command, Restore, encode_command
from raftdjango.node.applier import remove_database
from raftdjango.node.database.uploads import finalize_upload
from raftdjango.node.link.calls import Upload
from raftdjango.node.link.remote import Caller
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups.shard_files import check_shard_keys_preserved, check_source_shard
from raftdjango.ops.errors import OperationAborted, RestoreUncertain
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import get_status, wait_for_leader, wait_until_open
from raftdjango.ops.local_node import node_client
from raftdjango.ops.parallel import map_in_threads
from raftdjango.ops.restore.undo import BackgroundIntegrityCheck
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.transfer import CHUNKS_IN_FLIGHT_MAX, digest_of
from raftdjango.utils.files.unix import lock_file

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.utils.files.progress import ProgressCallback

CHUNK_BYTES = 768 * 1024
"""Bytes of file data per request. The whole request must fit in nginx's default limit of 1 MiB."""
UPLOAD_RETENTION_MS = 24 * 3600 * 1000
"""Retention period, in cluster time, for an uploaded file that no log entry refers to yet."""
APPLY_TIMEOUT_S = 600.0
"""Timeout for committing the restore entry. Applying the entry is allowed to take longer."""


class Recipient(NamedTuple):
    """A member of the cluster that has to receive the file."""

    name: str
    address: str
    voter: bool


class PendingRestore:
    """A restore in progress. Call `prepare()`, `send()` and `commit()`, in that order."""

    def __init__(self, alias: str, path: Path, timeout_s: float) -> None:
        self._alias = alias
        self._timeout_s = timeout_s
        self.path = path
        """The prepared file. The caller may read it for a preview before calling `send()`."""
        self.size = 0
        """The size of the prepared file in bytes."""
        self._until_ms = sys.maxsize
        self.check = BackgroundIntegrityCheck(alias)
        """The integrity check that runs on the current database before the undo backup is made."""

    def prepare(self, source: Path, progress: ProgressCallback) -> None:
        """Make a replicable copy of `source`, or raise `OperationAborted` if it is unsuitable."""
        wait_for_leader(
            self._alias, timeout_s=self._timeout_s, format_version=RESTORE_FORMAT_VERSION
        )
        if source.exists() and source.samefile(database_path(self._alias)):
            raise OperationAborted(
                gettext(
                    "%(path)s is already the cluster's database on this machine. Specify a "
                    "different file."
                )
                % {"path": source}
            )
        prepare_file(source, self.path, self._alias, progress)
        self.size = self.path.stat().st_size
        check_source_shard(self._alias, self.path)

    def send(self, on_read: ProgressCallback, on_sent: ProgressCallback) -> tuple[bytes, list[str]]:
        """Upload the file to the other members.

        Return the file's digest and an error message for each member that did not receive the file.
        Raise `OperationAborted` unless a majority of the voters has the file.
        """
        if self._alias == KEYS_ALIAS:
            check_shard_keys_preserved(self.path)
        durable.sync_file(self.path)
        digest = digest_of(self.path, on_read)
        status = wait_until_open(self._alias, timeout_s=self._timeout_s)
        members = [
            Recipient(row["id"], row["address"], bool(row["voter"]))
            for row in status["members"]
            if row["wanted"] != "leaving"
        ]
        until_ms = node_client(self._alias).cluster_time_ms() + UPLOAD_RETENTION_MS
        self._until_ms = until_ms
        other_members = [member for member in members if member.name != status["node"]]
        errors = FileUpload(self._alias, self.path, digest, until_ms).send(other_members, on_sent)
        failures = [f"{name}: {error}" for name, error in errors.items()]
        if not _majority_has_file(members, errors):
            raise OperationAborted(
                gettext(
                    "Nothing was changed, because too few members received the file. Fix the "
                    "following problems and run the command again:\n%(failures)s"
                )
                % {"failures": "\n".join(f"  * {failure}" for failure in failures)}
            )
        finalize_upload(self.path, digest, until_ms)
        return digest, failures

    def commit(self, digest: bytes) -> int:
        """Propose the entry that replaces the database, and return its log index.

        Block until this machine has applied the entry.
        """
        client = node_client(self._alias)
        proposal_id = proposal_ids.next()
        # The uploaded file may have expired while a confirmation prompt was waiting for input.
        # No node could apply the entry without the file.
        if (now_ms := client.cluster_time_ms()) >= self._until_ms:
            raise OperationAborted(
                gettext(
                    "Nothing was changed, because the uploaded file has expired. Members keep an "
                    "uploaded file for only one day. Run the command again."
                )
            )
        expires_at_ms = min(now_ms + int(2 * 1000 * APPLY_TIMEOUT_S), self._until_ms)
        command = encode_command(Command(proposal_id, expires_at_ms, Restore(digest)))
        try:
            outcome = client.propose(
                proposal_id, command, timeout_s=APPLY_TIMEOUT_S, wait_while_applying=True
            )
        except CommitUncertain as uncertain:
            raise RestoreUncertain(
                gettext(
                    "It is not known yet whether the database will be replaced. %(error)s To see "
                    "whether this machine is still applying the restore, %(advice)s."
                )
                % {"error": uncertain, "advice": instruction("status")}
            ) from uncertain
        raise_apply_error(outcome)
        record_event(
            self._alias, "restore", f"The database was restored at entry {outcome.log_index:,}."
        )
        return int(outcome.log_index)


def _majority_has_file(members: list[Recipient], errors: dict[str, str]) -> bool:
    """Return whether a majority of the voters has the file, given the upload errors by member."""
    voters = [member for member in members if member.voter]
    voters_with_file = [voter for voter in voters if voter.name not in errors]
    return 2 * len(voters_with_file) > len(voters)


@contextmanager
def begin_restore(alias: str, *, timeout_s: float) -> Iterator[PendingRestore]:
    """Acquire the local restore lock and yield a new restore. Delete the prepared file on exit."""
    # If no raftnode is running, fail with `Unreachable` before doing any work.
    get_status(alias, timeout_s=timeout_s, may_start=True)
    with restore_lock(alias) as directory:
        path = directory / layout.PREPARED_RESTORE
        try:
            restore = PendingRestore(alias, path, timeout_s)
            with closing(restore.check):
                yield restore
        finally:
            remove_database(path)


@contextmanager
def restore_lock(alias: str) -> Iterator[Path]:
    """Exclude this machine's other restores and undos. Yield the directory that the lock guards."""
    directory = get_settings().group_dir(group_of(alias)) / layout.UPLOADS_DIR
    durable.make_directory(directory)
    descriptor = unsynced.open_descriptor(directory / layout.RESTORE_LOCK)
    try:
        if not lock_file(descriptor):
            raise OperationAborted(
                gettext(
                    "Another restore, undo or adoption is running on this machine. Wait for it to "
                    "finish."
                )
            )
        yield directory
    finally:
        os.close(descriptor)


class FileUpload:
    """Uploads one file to several members concurrently."""

    def __init__(self, alias: str, path: Path, digest: bytes, until_ms: int) -> None:
        self._caller = Caller.of_machine(get_settings(), group_of(alias))
        self._sender_name = get_settings().node_id.encode()
        self._path = path
        self._digest = digest
        self._until_ms = until_ms
        self._size = path.stat().st_size
        self._bytes_by_member: dict[str, int] = {}

    def send(self, members: list[Recipient], progress: ProgressCallback) -> dict[str, str]:
        """Upload the file, and return the errors of any failed uploads, keyed by member name."""

        def try_to_send(member: Recipient) -> str | None:
            try:
                self._send(member, progress)
            except OSError as error:
                return str(error) or type(error).__name__
            finally:
                self._bytes_by_member.pop(member.name, None)
            return None

        errors = map_in_threads(try_to_send, members)
        return {member.name: error for member, error in zip(members, errors, strict=True) if error}

    def _send(self, member: Recipient, progress: ProgressCallback) -> None:
        def send_chunk(offset: int) -> int:
            data = os.pread(file.fileno(), CHUNK_BYTES, offset)
            upload = Upload(
                self._until_ms, self._sender_name, self._digest, self._size, offset, data
            )
            return node.call_blocking(upload).offset

        received_bytes = 0
        window_size = CHUNKS_IN_FLIGHT_MAX
        with (
            self._caller.member(member.name, member.address) as node,
            self._path.open("rb") as file,
        ):
            while offsets := range(received_bytes, self._size, CHUNK_BYTES)[:window_size]:
                # Each response contains the number of bytes that the member has received. If the
                # member has restarted, this can be less than the number of bytes sent.
                received_bytes = max(map_in_threads(send_chunk, offsets))
                self._bytes_by_member[member.name] = received_bytes
                if received_bytes <= offsets[-1]:
                    window_size = 1
                progress(min(self._bytes_by_member.values()), self._size)
