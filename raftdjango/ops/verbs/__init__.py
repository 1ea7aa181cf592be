"""The table of operations. `raftctl` has a verb for each, and the admin a button for some.

To add one, subclass `Operation` in the file of its subject, and list it here.
"""

from __future__ import annotations

from raftdjango.ops.verbs.backups import Backup, History
from raftdjango.ops.verbs.cloning import Clone
from raftdjango.ops.verbs.health import ShowMembers, ShowStatus
from raftdjango.ops.verbs.machine import Systemd, Vacuum
from raftdjango.ops.verbs.members import Add, Promote, Remove, Replace, Transfer
from raftdjango.ops.verbs.operation import Operation
from raftdjango.ops.verbs.repairs import Recover, Reject, Resync, Verify
from raftdjango.ops.verbs.restoring import Adopt, Restore

OPERATIONS: tuple[type[Operation], ...] = (
    *(ShowStatus, ShowMembers),
    *(Add, Remove, Replace, Promote, Transfer),
    *(Backup, Restore, Adopt, Clone, History),
    *(Verify, Resync, Reject, Vacuum, Recover, Systemd),
)
"""In the order of `raftctl --help`."""
BY_VERB = {operation.verb: operation for operation in OPERATIONS}
