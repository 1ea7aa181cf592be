"""Raft (Ongaro and Ousterhout) as a library that does no I/O.

The program that uses the library, called the driver, passes messages, proposals and the time to a
`RaftCore`. The core returns effects that tell the driver what to write, send and apply.
`raftcore.effects` lists the driver's duties, and `docs/raftcore.md` is the guide. The library needs
only the standard library and protobuf.

This module exports what every driver needs. The other modules form layers, and each imports only
from the layers below it:

    core                 `RaftCore`, which takes inputs and returns effects
      trace, recording   record a core's inputs and outputs, and replay them
      status             a report of the core's state, for monitoring
    protocol/            the rules: elections, replication, membership, snapshots, reads
    state/               the data that the rules work on: log, term, vote, follower progress
    quorum, changes      majority arithmetic; valid membership changes
    codec, proto/        the encoding of messages and memberships
    effects, messages    the core's output to the driver and to other members
    config, errors       settings and exceptions
    types                entries, memberships and snapshot metadata

Three more modules support drivers. The core does not depend on their implementation:

    starting             aligns the log with the newest snapshot before a core is created
    storage/             log and snapshot stores, on disk and in memory
    snapshot_stream/     transfers a snapshot in chunks

PYTEST_DONT_REWRITE: pytest would otherwise warn if this package is imported before pytest starts,
because the distribution includes a plugin.
"""

from raftcore.changes import (
    AddLearner,
    AddVoter,
    Change,
    Demote,
    JointMode,
    Promote,
    Remove,
)
from raftcore.config import Config
from raftcore.core import RaftCore
from raftcore.effects import (
    Apply,
    Compact,
    Effect,
    InstallSnapshot,
    Persist,
    ReadReady,
    ReadRefusal,
    ReadRefused,
    RoleChanged,
    Send,
    SendSnapshot,
    TakeSnapshot,
)
from raftcore.errors import (
    ChangeRefusal,
    ChangeRefused,
    InvariantViolation,
    Malformed,
    NotLeader,
    ProposalRefused,
    RaftError,
    Refused,
    TransferRefused,
)
from raftcore.messages import Message, Snapshot
from raftcore.starting import align
from raftcore.status import MemberStatus, Status
from raftcore.types import (
    Entry,
    EntryKind,
    HardState,
    Membership,
    NodeId,
    Role,
    SnapshotMeta,
)

__all__ = [
    "AddLearner",
    "AddVoter",
    "Apply",
    "Change",
    "ChangeRefusal",
    "ChangeRefused",
    "Compact",
    "Config",
    "Demote",
    "Effect",
    "Entry",
    "EntryKind",
    "HardState",
    "InstallSnapshot",
    "InvariantViolation",
    "JointMode",
    "Malformed",
    "MemberStatus",
    "Membership",
    "Message",
    "NodeId",
    "NotLeader",
    "Persist",
    "Promote",
    "ProposalRefused",
    "RaftCore",
    "RaftError",
    "ReadReady",
    "ReadRefusal",
    "ReadRefused",
    "Refused",
    "Remove",
    "Role",
    "RoleChanged",
    "Send",
    "SendSnapshot",
    "Snapshot",
    "SnapshotMeta",
    "Status",
    "TakeSnapshot",
    "TransferRefused",
    "align",
]
