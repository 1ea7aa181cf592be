"""Answers for a group that cannot be opened, while its files are being replaced.

It gives the status, and has workers wait as they do for a raftnode that restarts. It has no
connection to the other members, so the node neither votes nor acknowledges anything.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

from raftdjango.node.status.summary import down
from raftdjango.node.workers.server import WorkerSocket
from raftdjango.wire.worker_pb2 import Answer, Refusal

if TYPE_CHECKING:
    from raftdjango.conf import Settings
    from raftdjango.node.members.repair import Repair
    from raftdjango.node.workers.frames import ParsedRequest
    from raftdjango.node.workers.server import Connection


class Standby:
    """Stands in for one group. Used only on the event loop."""

    def __init__(self, settings: Settings, name: str, repair: Repair) -> None:
        self.settings = settings
        self._name = name
        self.repair = repair
        """The present attempt."""
        self.worker_socket = WorkerSocket(
            settings.socket_path(name),
            command_bytes_max=settings.transaction_bytes_max,
            session=partial(_Session, self),
        )

    def status(self) -> dict[str, Any]:
        """Return those facts of `raftctl status --json` that are known without the log."""
        state, reason = self.repair.state, self.repair.reason
        return {
            "node": self.settings.node_id,
            "group": self._name,
            "cluster_id": self.repair.snapshot.identity.cluster_id.hex(),
            **dict.fromkeys(("role", "term", "leader", "commit_index", "last_index")),
            "level": state.level,
            "applied_index": state.applied_index,
            "members": [],
            "expected": {},
            "ready": False,
            "not_ready_reason": reason,
            "may_serve_reads": False,
            "read_only": True,
            "differs": "",
            "damage": reason,
            "health": down(f"{self.settings.node_id} is not ready: {reason}"),
        }


class _Session:
    """Handles the requests of one worker."""

    def __init__(self, standby: Standby, connection: Connection) -> None:
        self._standby = standby
        self._connection = connection

    def request(self, parsed: ParsedRequest) -> None:
        standby, request = self._standby, parsed.request
        # The worker learns the cluster time anew before it relies on it.
        answer = Answer(
            sequence=request.sequence,
            cluster_time_ms=1,
            time_may_lag=True,
            level=standby.repair.state.level,
        )
        match request.WhichOneof("body"):
            case "hello":
                answer.welcome.transaction_bytes_max = standby.settings.transaction_bytes_max
            case "get_status":
                answer.status.json = json.dumps(standby.status())
            case _:
                answer.refusal.reason = Refusal.STOPPING
                answer.refusal.message = (
                    f"on node {standby.settings.node_id} {standby.repair.reason}."
                )
        self._connection.answer(answer)

    def closed(self) -> None:
        """Do nothing, since the worker holds no locks."""
