"""Downloads a copy of the source's database, and keeps the entries that come meanwhile.

The entries wait on this machine's disk, so no source has to keep its log for a slow download.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import time
from collections import deque
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, BinaryIO

from raftdjango.files.space import shortage
from raftdjango.node.replica.uplink import SourceLost
from raftdjango.wire.peer_pb2 import CopyPart
from raftdjango.wire.replica_pb2 import Entries

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.replica.uplink import Uplink

logger = logging.getLogger("raftdjango.node")

ASK_AGAIN_S = 0.1
"""The pause between two requests while the source makes its copy."""
PROGRESS_S = 5.0


class Spool:
    """A queue of entries in a file that has no name."""

    def __init__(self, folder: Path) -> None:
        self._file = TemporaryFile(dir=folder)  # noqa: SIM115 - `close` closes it
        self._sizes: deque[int] = deque()
        self._read_at = 0

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, entries: Entries) -> None:
        """Append a message, or raise `OSError`."""
        data = entries.SerializeToString()
        self._file.write(data)
        self._file.flush()
        self._sizes.append(len(data))

    def pop(self) -> Entries:
        """Remove and return the first message."""
        size = self._sizes.popleft()
        data = os.pread(self._file.fileno(), size, self._read_at)
        self._read_at += size
        return Entries.FromString(data)

    def close(self) -> None:
        """Give the disk space back."""
        self._file.close()


async def download(link: Uplink, path: Path, database: Path, index_min: int) -> None:
    """Write a copy as of `index_min` or later to `path`, or raise `SourceLost` or `OSError`."""
    while True:
        while not (head := await link.ask(CopyPart(index_min=index_min))).name:
            if head.refusal:
                raise SourceLost(f"it gives no copy: {head.refusal}")
            await asyncio.sleep(ASK_AGAIN_S)
        path.unlink(missing_ok=True)
        # The copy has to fit twice: as a file, and on its way into the database.
        if why := shortage([path.parent, database.resolve().parent], 2 * head.size, 1):
            raise OSError(f"a copy of {head.size >> 20} MiB has to wait for room: {why}")
        with path.open("wb") as file:
            if await _download(link, head, file):
                return


async def _download(link: Uplink, head: CopyPart, file: BinaryIO) -> bool:
    """Return False if the source has made a newer copy meanwhile, for another replica."""
    digest, logged_at = hashlib.sha256(), time.monotonic()

    def store(data: bytes) -> None:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())  # One large sync would stall the other groups on this disk.
        digest.update(data)

    while (offset := file.tell()) < head.size:
        part = await link.ask(CopyPart(name=head.name, offset=offset))
        if not part.data:
            return False
        await asyncio.to_thread(store, part.data)
        if time.monotonic() - logged_at > PROGRESS_S:
            logged_at = time.monotonic()
            logger.info("%d of %d MiB of the database are here", offset >> 20, head.size >> 20)
    if digest.digest() != head.digest:
        raise SourceLost("its copy was damaged on its way")
    return True
