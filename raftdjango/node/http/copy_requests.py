"""Dispatches the requests to a group's `copy` endpoint, which serves three purposes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftdjango.node.snapshots.send import SnapshotSender
    from raftdjango.node.snapshots.uploaded import UploadedFiles
    from raftdjango.node.verify.compare import Verifier
    from raftdjango.wire.peer_pb2 import CopyPart


@dataclass(frozen=True, slots=True)
class CopyRequests:
    """The three parts of a group that answer a `CopyPart`."""

    uploads: UploadedFiles
    verifier: Verifier
    sender: SnapshotSender

    def part(self, request: CopyPart) -> CopyPart:
        """Answer an upload, a request about a comparison, or a request for a snapshot.

        Request threads call this. The verifier refuses a snapshot of a database that may be wrong.
        """
        if request.until_ms:
            return self.uploads.receive(request)
        response = self.verifier.answer(request)
        return self.sender.part(request) if response is None else response
