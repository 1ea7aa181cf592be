"""Dispatches the requests to a group's `copy` endpoint, which serves four purposes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.database.comparing import Verifier
    from raftdjango.node.database.copies import SnapshotSender
    from raftdjango.node.database.uploads import UploadedFiles
    from raftdjango.wire.peer_pb2 import StuckEntry


@dataclass(frozen=True, slots=True)
class CopyRequests:
    """The parts of a group that answer a `CopyPart`."""

    uploads: UploadedFiles
    verifier: Verifier
    sender: SnapshotSender
    reject: Callable[[StuckEntry], object]
    """Passes the request of `raftctl reject` to the event loop."""

    def part(self, request: CopyPart) -> CopyPart:
        """Answer an upload, or a request for a rejection, a comparison or a snapshot.

        Request threads call this. The verifier refuses a snapshot of a database that may be wrong.
        """
        if request.HasField("reject"):
            self.reject(request.reject)
            return CopyPart()
        if request.until_ms:
            return self.uploads.receive(request)
        response = self.verifier.answer(request)
        return self.sender.part(request) if response is None else response
