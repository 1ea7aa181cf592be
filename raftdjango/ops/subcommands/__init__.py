"""The table of operations. `raftctl` has a verb for each, and the admin a button for some.

To add one, subclass `Operation` in the file of its subject, and list it here.
"""

from __future__ import annotations

from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.backups import Backup, History
from raftdjango.ops.subcommands.cloning import Clone
from raftdjango.ops.subcommands.health import ShowMembers, ShowStatus
from raftdjango.ops.subcommands.machine import Systemd, Vacuum
from raftdjango.ops.subcommands.members import Add, Promote, Remove, Replace, Transfer
from raftdjango.ops.subcommands.operation import Operation
from raftdjango.ops.subcommands.repairs import Recover, Reject, Resync, Verify
from raftdjango.ops.subcommands.restoring import Adopt, Restore

OPERATIONS: tuple[type[Operation], ...] = (
    *(ShowStatus, ShowMembers),
    *(Add, Remove, Replace, Promote, Transfer),
    *(Backup, Restore, Adopt, Clone, History),
    *(Verify, Resync, Reject, Vacuum, Recover, Systemd),
)
"""In the order of `raftctl --help`."""
SUBCOMMANDS = {operation.verb: operation for operation in OPERATIONS}


def refuse_on_replica(kind: type[Operation]) -> None:
    """Raise `OperationAborted` if this machine is a replica, and the operation needs a member."""
    if kind.needs_settings and not kind.works_on_replica and is_replica(get_settings().data_dir):
        verbs = ", ".join(each.verb for each in OPERATIONS if each.works_on_replica)
        raise OperationAborted(
            f"Node {get_settings().node_id} is a replica, and raftctl {kind.verb} needs a member. "
            f"Run it on one. A replica has these verbs: {verbs}."
        )
