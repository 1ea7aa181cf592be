"""The registry of operations.

Every operation is a subcommand of `raftctl`, and some operations also have a button in the admin.
To add an operation, subclass `Operation` in the module for its topic and list the class here.
`hosting/subcommands/` has the remaining subcommands.
"""

from __future__ import annotations

from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.alerts import Alerts
from raftdjango.ops.subcommands.backup_runs import ListBackups
from raftdjango.ops.subcommands.backups import Backup
from raftdjango.ops.subcommands.cloning import Clone
from raftdjango.ops.subcommands.health import ShowMembers, ShowStatus
from raftdjango.ops.subcommands.help import Help
from raftdjango.ops.subcommands.history import ShowHistory
from raftdjango.ops.subcommands.members import Add, Promote, Remove, Replace, Transfer
from raftdjango.ops.subcommands.operation import Operation
from raftdjango.ops.subcommands.plain_peers import AdmitPlain
from raftdjango.ops.subcommands.repairs import Recover, Reject, Resync, Verify
from raftdjango.ops.subcommands.restoring import Adopt, Restore
from raftdjango.ops.subcommands.services import AutoBackup
from raftdjango.ops.subcommands.setting_aside import SetAside
from raftdjango.ops.subcommands.vacuum import Vacuum

OPERATIONS: tuple[type[Operation], ...] = (
    ShowStatus,
    ShowMembers,
    Alerts,
    Add,
    Remove,
    Replace,
    Promote,
    Transfer,
    AdmitPlain,
    Backup,
    AutoBackup,
    ListBackups,
    Restore,
    Adopt,
    Clone,
    ShowHistory,
    Verify,
    Resync,
    Reject,
    Vacuum,
    Recover,
    SetAside,
    Help,
)
"""The operations on databases, in the order in which `raftctl --help` lists them."""
SUBCOMMANDS = {operation.name: operation for operation in OPERATIONS}


def check_node_can_run(operation: type[Operation]) -> None:
    """Raise `OperationAborted` if the operation requires a member and this node is a replica."""
    if not operation.needs_settings or operation.works_on_replica:
        return
    if is_replica(get_settings().data_dir):
        supported = ", ".join(other.name for other in OPERATIONS if other.works_on_replica)
        raise OperationAborted(
            f"Node {get_settings().node_id} is a replica, but raftctl {operation.name} must be "
            f"run on a member. Replicas support these subcommands: {supported}."
        )
