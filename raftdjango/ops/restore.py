"""Makes an ordinary SQLite file the state of a running cluster.

The file goes to the members first.  Once a majority has it on disk, one entry names it, and each node
makes it its database at that place in the log.  A member that was away then takes a copy of another's database.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.db import connections
from django.utils.translation import gettext

from raftdjango.applier import remove_database
from raftdjango.backends.sqlite3.commit import raise_verdict
from raftdjango.client import proposal_ids
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.entries import RESTORE_LEVEL, Command, Restore, encode_command
from raftdjango.exceptions import CommitUncertain
from raftdjango.node.snapshots.uploaded import keep
from raftdjango.node.transport.copy_client import Lines
from raftdjango.ops import status as cluster_status
from raftdjango.ops.members import CommandRefused, settled
from raftdjango.ops.parallel import at_once
from raftdjango.ops.prepare_file import PIECE_BYTES, bring, seal
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    Progress = Callable[[int, int], None]

KEPT_MS = 24 * 3600 * 1000
"""Cluster time for which members keep a file that no entry has named yet."""
APPLY_S = 600.0
"""For the entry, and for this machine to have swapped."""


class Member(NamedTuple):
    """Of the cluster, as far as a file for it matters."""

    name: str
    address: str
    voter: bool


class Incoming:
    """A file on its way; one at a time on each machine."""

    def __init__(self, alias: str, path: Path, timeout_s: float) -> None:
        self._alias = alias
        self._timeout_s = timeout_s
        self.path = path
        """As the cluster will have it: for a preview."""

    def prepare(self, source: Path, progress: Progress) -> None:
        """Copy the file and make it replicable; raises `CommandRefused` with all that stands against it."""
        settled(self._alias, timeout_s=self._timeout_s, level=RESTORE_LEVEL)
        if source.exists() and source.samefile(database_path(self._alias)):
            raise CommandRefused(
                gettext(
                    "%(path)s is this machine's database of the cluster already. Name another file."
                )
                % {"path": source}
            )
        bring(source, self.path, self._alias, progress)

    def send(self, sealing: Progress, sending: Progress) -> tuple[bytes, list[str]]:
        """Have a majority keep the file.  Its digest, and what is the matter with members that do not."""
        digest = seal(self.path, sealing)
        status = cluster_status.ask(self._alias, timeout_s=self._timeout_s)
        members = [
            Member(row["id"], row["address"], row["voter"])
            for row in status["members"]
            if row["wanted"] != "leaving"
        ]
        until_ms = connections[self._alias].replication.client.cluster_time_ms() + KEPT_MS  # type: ignore[attr-defined]
        others = [member for member in members if member.name != status["node"]]
        troubles = Sending(self._alias, self.path, digest, until_ms).send(others, sending)
        lacking = sum(member.voter and member.name in troubles for member in others)
        voters = sum(member.voter for member in members)
        told = [f"{name}: {why}" for name, why in troubles.items()]
        if 2 * (voters - lacking) <= voters:
            raise CommandRefused(
                gettext(
                    "Nothing was changed, since too few members have received the file. Mend this, and run the "
                    "command again:\n%(troubles)s"
                )
                % {"troubles": "\n".join(f"  * {each}" for each in told)}
            )
        keep(self.path, digest, until_ms)
        return digest, told

    def commit(self, digest: bytes) -> int:
        """Have every node swap; the log index at which they do.  Returns once this machine has."""
        client = connections[self._alias].replication.client  # type: ignore[attr-defined]
        proposal_id = proposal_ids.next()
        expires_at_ms = client.cluster_time_ms() + int(2000 * APPLY_S)
        command = encode_command(Command(proposal_id, expires_at_ms, Restore(digest)))
        try:
            outcome = client.propose(proposal_id, command, timeout_s=APPLY_S)
        except CommitUncertain as uncertain:
            raise CommandRefused(
                gettext(
                    "It is not known yet whether the file replaces the database: %(error)s See whether this machine "
                    "still applies it: manage.py raftctl status."
                )
                % {"error": uncertain}
            ) from uncertain
        raise_verdict(outcome)
        return int(outcome.log_index)


@contextmanager
def incoming(alias: str, *, timeout_s: float) -> Iterator[Incoming]:
    """The one file that this machine brings into the cluster now; what is left of it goes at the end."""
    folder = get_settings().group_dir(group_of(alias)) / "given"
    # Without a raftnode there is no cluster to bring it to.
    cluster_status.ask(alias, timeout_s=timeout_s)
    folder.mkdir(mode=0o700, exist_ok=True)
    path = folder / "prepared"
    descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise CommandRefused(
                gettext(
                    "Another raftctl restore or adopt runs on this machine. Wait for it to end."
                )
            ) from error
        try:
            yield Incoming(alias, path, timeout_s)
        finally:
            remove_database(path)
    finally:
        os.close(descriptor)


class Sending:
    """One file, to several members at once."""

    def __init__(self, alias: str, path: Path, digest: bytes, until_ms: int) -> None:
        self._lines = Lines(get_settings(), group_of(alias))
        self._name = get_settings().node_id.encode()
        self._path = path
        self._digest = digest
        self._until_ms = until_ms
        self._size = path.stat().st_size
        self._sent: dict[str, int] = {}

    def send(self, members: list[Member], progress: Progress) -> dict[str, str]:
        """Why members do not have it, by name; those that have it are left out."""

        def one(member: Member) -> str:
            try:
                self._send(member, progress)
            except OSError as error:
                return str(error)
            return ""

        said = at_once(one, members)
        return {member.name: why for member, why in zip(members, said, strict=True) if why}

    def _send(self, member: Member, progress: Progress) -> None:
        offset = 0
        with (
            closing(self._lines.to(member.name, [member.address])) as line,
            self._path.open("rb") as file,
        ):
            while offset < self._size:
                file.seek(offset)
                part = CopyPart(
                    name=self._name,
                    digest=self._digest,
                    size=self._size,
                    offset=offset,
                    data=file.read(PIECE_BYTES),
                    until_ms=self._until_ms,
                )
                # How much is there: less than was sent if the node was started anew.
                offset = line.ask(part).offset
                self._sent[member.name] = offset
                progress(min(self._sent.values()), self._size)
        del self._sent[member.name]
