"""The table of all kinds of problem: their severity, their effects, their wording and their order.

To add a kind of problem, add one `Row` to `Kind`. The part of the raftnode that detects the problem
then sets `context.problems[Kind.NAME]` to a description, and to "" when the problem is over (see
`active.py`). No other code has to change, because everything below is derived from the row:

* the node stops doing whatever the row `blocks`;
* every member lists the problem under `health` in its status, and `raftctl status` prints it;
* the metric `raftdjango_problems` has a sample with the problem's code and severity;
* the admin page shows the problem with its next step.

Every problem in `health`, even a `NOTICE`, makes the cluster degraded. A node that has several
problems which block readiness reports only the one whose row comes first, and a member with lost
writes shows only that problem. A replica or a closed database reports only why it is not ready,
under the code `no_status`, and a replica has no `raftdjango_problems` metric.

Two groups of rows are detected elsewhere. Problems that no member can report about itself, such as
a member that is down, are derived in `node/status/summary.py`. Rows with `Severity.NOTE` are derived
in `notes_of()` in `ops/health/status.py`, and appear neither in `health` nor in the metric.

The tests also require an entry in docs/troubleshooting.md, and a case that follows the advice.
"""

# ruff: noqa: PIE796 - `Kind` numbers its members itself, so equal rows are not aliases
from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, Flag, IntEnum, auto

from raftdjango.wire.status import MemberState


class Severity(IntEnum):
    """How urgent a problem is. A lower value is more urgent, and is shown first."""

    DATA_AT_RISK = auto()
    """A machine may have the last copy of a write, which the advice for other problems could
    destroy. The admin page offers no remedy button for such a problem."""
    OUTAGE = auto()
    """The cluster accepts no writes."""
    DIVERGED = auto()
    """A member's rows differ from those of the other members."""
    UNAVAILABLE = auto()
    """A member or the leader is missing."""
    NOT_READY = auto()
    """A node is running, but is out of service."""
    WARNING = auto()
    """The node is still in service, but needs attention."""
    NOTICE = auto()
    """The cluster is waiting for something routine, such as a membership change."""
    NOTE = auto()
    """Information that does not affect the cluster's health. No raftnode reports notes:
    `ops/health/status.py` derives them from the status."""
    HIDDEN = auto()
    """The problem only restricts what the node does. The operator is not told about it."""

    @classmethod
    def of_state(cls, state: str) -> Severity:
        """Return the severity of a member's state, so that members sort as their problems do."""
        return _SEVERITY_OF_STATE.get(state, cls.NOTICE)


_SEVERITY_OF_STATE: dict[str, Severity] = {
    MemberState.DIFFERS: Severity.DIVERGED,
    MemberState.DOWN: Severity.UNAVAILABLE,
    MemberState.NOT_READY: Severity.NOT_READY,
    MemberState.BEHIND: Severity.WARNING,
    MemberState.UNKNOWN: Severity.NOTICE,
    MemberState.UP: Severity.HIDDEN,
}


class Blocks(Flag):
    """What a node stops doing while it has a problem."""

    NOTHING = 0
    READINESS = auto()
    """The node is not ready. While the cluster has a leader, the machine then serves no pages."""
    READS = auto()
    """The machine serves no pages, even while the cluster has no leader."""
    WRITES = auto()
    """The node rejects new writes."""
    SERVICE = auto()
    """The node rejects all writes and consistent reads until its group is reopened."""
    APPLYING = auto()
    """The node applies no entries. All nodes may share the cause, so pages are still served."""
    COPIES = auto()
    """The node sends no snapshot of the database to other nodes."""
    ARCHIVE = auto()
    """The node writes nothing to the archive."""
    FEEDING = auto()
    """The node feeds no replicas."""


@dataclass(frozen=True, eq=False)
class Row:
    """The definition of one kind of problem.

    `text` and `next_step` are templates. `{machine}` is the affected machine, and `{detail}` is the
    description from the code that detected the problem. Any other name is a subcommand of
    `raftctl`: for example, `{verify}` becomes the command that verifies the affected database.
    """

    severity: Severity
    blocks: Blocks = Blocks.NOTHING
    text: str = ""
    """The sentence that the operator reads. The default is "{machine} is not ready: {detail}" if
    the problem blocks readiness, and "{machine}: {detail}" otherwise."""
    next_step: str = ""
    """What the operator should do. Leave it empty if the detail already says so."""
    is_cluster_wide: bool = False
    """Whether the site's view merges the reports of all databases, whichever machines they name."""
    superseded_by: str = ""
    """The code of a problem that says the same. While that problem is the reason why the node is
    not ready, this one is not reported."""


_ALL_TRAFFIC = Blocks.READINESS | Blocks.READS
_ALL_USE_OF_DATA = _ALL_TRAFFIC | Blocks.COPIES | Blocks.ARCHIVE | Blocks.FEEDING
_ALL_PROGRESS = Blocks.READINESS | Blocks.APPLYING | Blocks.FEEDING

_DETAIL_ONLY = "{detail}"
"""The `text` of a kind whose detail is already a complete sentence."""
_READ_THE_LOG = "If this lasts, read the log of its raftnode."
_FREE_SPACE = "Free some space there."
CLONE = (
    "To make it a site of its own, give it its own SECRET and ARCHIVE, and run manage.py raftctl "
    "clone on each of its machines."
)


class Kind(Enum):
    """All kinds of problem. A kind's value is the position of its row.

    The name in lower case is the problem's code. Codes are sent to other nodes and appear in the
    JSON status, so a released kind must never be renamed.
    """

    # -- Reasons why a node is not ready. If several apply, the node reports the first. ---------

    LOST_WRITES = Row(Severity.DATA_AT_RISK, _ALL_USE_OF_DATA | Blocks.SERVICE)
    DISK_FULL = Row(Severity.NOT_READY, _ALL_PROGRESS | Blocks.SERVICE, next_step=_FREE_SPACE)
    DAMAGED = Row(Severity.NOT_READY, _ALL_USE_OF_DATA | Blocks.SERVICE, next_step=_READ_THE_LOG)
    MAY_BE_DAMAGED = Row(Severity.NOT_READY, _ALL_USE_OF_DATA, next_step=_READ_THE_LOG)
    STOPPING = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_READ_THE_LOG)
    STOPPED_APPLYING = Row(
        Severity.NOT_READY,
        _ALL_PROGRESS | Blocks.SERVICE,
        next_step="Mend the cause and restart its raftnode, or run: {resync} {machine}.",
    )
    LACKS_RESTORED_FILE = Row(
        Severity.NOT_READY,
        _ALL_PROGRESS,
        next_step="It takes a copy from a member that has applied the restore.",
    )
    EVICTED = Row(Severity.NOT_READY, _ALL_TRAFFIC)
    YIELDS = Row(Severity.NOT_READY, _ALL_TRAFFIC | Blocks.WRITES | Blocks.ARCHIVE)
    ASKS_FOR_OTHER_CLUSTERS = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_READ_THE_LOG)
    RESYNCING = Row(Severity.DIVERGED, _ALL_USE_OF_DATA, next_step=_READ_THE_LOG)
    DIFFERS = Row(Severity.DIVERGED, _ALL_USE_OF_DATA | Blocks.SERVICE)
    CANNOT_FOLLOW = Row(Severity.NOT_READY, _ALL_USE_OF_DATA, next_step=_READ_THE_LOG)
    NO_SOURCE = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_READ_THE_LOG)
    DISK_HANGS = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_READ_THE_LOG)
    SLOW_DISK = Row(
        Severity.NOT_READY,
        Blocks.READINESS,
        next_step="Check its disk and processor. If it stays slow and the others are a majority, "
        "stop its raftnode, and run on another machine: manage.py raftctl replace {machine}.",
    )
    SQLITE_LOCKED = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_READ_THE_LOG)
    REBUILDING_INDEXES = Row(
        Severity.NOT_READY, Blocks.READINESS, next_step="Wait until it has finished."
    )
    LEFT_OUT = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_READ_THE_LOG)
    BEING_ADDED = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_READ_THE_LOG)
    NO_LEADER = Row(Severity.NOT_READY, Blocks.READINESS)
    NOT_FORMED = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_READ_THE_LOG)
    SOURCE_NOT_READY = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_READ_THE_LOG)
    BEHIND = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_READ_THE_LOG)

    # -- Restrictions that a node does not report. ----------------------------------------------

    LEFT_BEHIND = Row(Severity.HIDDEN, Blocks.READS)
    SUSPECT = Row(Severity.HIDDEN, Blocks.COPIES | Blocks.ARCHIVE)

    # -- Problems of a node that stays ready. The node reports all that apply. ------------------

    KEPT_WRITES = Row(Severity.DATA_AT_RISK, text=_DETAIL_ONLY)
    STUCK_ENTRY = Row(
        Severity.WARNING,
        text=_DETAIL_ONLY,
        next_step="If it is a large migration, wait. If none ever will: {reject}.",
        is_cluster_wide=True,
    )
    SHARED_DAMAGE = Row(
        Severity.WARNING,
        next_step="Restore a backup that predates the corruption, and then run: {verify}.",
    )
    STALE_INDEX = Row(
        Severity.WARNING,
        next_step="Drop the index or constraint with a migration, correct the rows, and add it "
        "again.",
    )
    DISK_LOW = Row(Severity.WARNING, next_step=_FREE_SPACE)
    OTHER_CLUSTER = Row(Severity.WARNING, superseded_by="yields")
    COPIED = Row(Severity.WARNING, text=_DETAIL_ONLY, next_step=CLONE)
    CLOCK = Row(
        Severity.WARNING, text=_DETAIL_ONLY, next_step="Have all machines take their time from NTP."
    )
    OLD_WORKER = Row(Severity.WARNING)
    CERTIFICATE = Row(Severity.WARNING)
    ARCHIVE = Row(
        Severity.WARNING,
        text=_DETAIL_ONLY,
        next_step="Writes go on. Check the archive's folder or storage.",
        is_cluster_wide=True,
    )
    ARCHIVE_IS_SHARED = Row(Severity.WARNING, text=_DETAIL_ONLY, is_cluster_wide=True)
    ARCHIVE_HAS_THE_SITE = Row(Severity.WARNING, text=_DETAIL_ONLY, is_cluster_wide=True)
    PEER_FAULT = Row(Severity.WARNING, text="{machine} calls {detail}")
    UNREACHED = Row(
        Severity.WARNING,
        text="{detail} do not hear each other, although the leader hears both.",
        next_step="Check the network between them.",
    )

    # -- Problems that no member can report about itself. `status/summary.py` detects them. -----

    OTHER_HISTORY = Row(
        Severity.DATA_AT_RISK,
        text="{machine} and {detail} each have writes that the other lacks.",
        next_step="Wipe neither. Start all raftnodes: the status then says how to save them.",
    )
    NO_STATUS = Row(Severity.OUTAGE, text=_DETAIL_ONLY)
    NO_MAJORITY = Row(
        Severity.OUTAGE,
        text=_DETAIL_ONLY,
        next_step="Start the missing raftnodes, or mend the network. If those machines are gone "
        "for good: manage.py raftctl recover.",
    )
    DISKS_HANG = Row(Severity.OUTAGE, text=_DETAIL_ONLY, next_step="Check the disks.")
    NOT_ELECTED = Row(
        Severity.OUTAGE, text="No leader has been elected.", next_step="Read the raftnodes' logs."
    )
    DOWN = Row(Severity.UNAVAILABLE, text="{machine} is down.", next_step="Start its raftnode.")
    ELECTING = Row(Severity.UNAVAILABLE, text="The members are electing a leader, and writes wait.")
    UNHEARD = Row(
        Severity.NOTICE, text="{machine} has not been heard yet.", next_step="Wait a few seconds."
    )
    LEAVING = Row(Severity.NOTICE, text="{machine} is being removed.")
    AWAITS_VOTE = Row(Severity.NOTICE, text="{machine} gets its vote as soon as it has caught up.")
    AWAITED = Row(
        Severity.NOTICE,
        text="{detail} has yet to join.",
        next_step="Start its raftnode. If it is not to come: manage.py raftctl remove {detail}.",
    )

    # -- Notes. `ops/health/status.py` derives them from the status. -----------------------------------

    LOCAL = Row(Severity.NOTE, text=_DETAIL_ONLY)
    REPLICA = Row(Severity.NOTE, text=_DETAIL_ONLY)
    RELEASES = Row(Severity.NOTE, text=_DETAIL_ONLY)
    LOG = Row(Severity.NOTE, text=_DETAIL_ONLY)
    LONG_ENTRY = Row(Severity.NOTE, text=_DETAIL_ONLY)
    HEALED = Row(Severity.NOTE, text=_DETAIL_ONLY)

    UNKNOWN = Row(Severity.NOTICE)
    """Stands for any code that is not in this table, such as a code from a newer release."""

    row: Row

    def __new__(cls, row: Row) -> Kind:  # noqa: PYI034 - Enum is final
        kind = object.__new__(cls)
        kind._value_ = len(cls.__members__)
        kind.row = row
        return kind

    __hash__ = object.__hash__  # Enum's hash is written in Python, and every write looks up kinds.

    @classmethod
    def from_code(cls, code: str) -> Kind:
        """Return the kind that has this code, or `UNKNOWN`."""
        return cls.__members__.get(code.upper(), cls.UNKNOWN)

    @property
    def code(self) -> str:
        """The name of this kind in JSON, in metrics, between nodes and in the manual."""
        return self.name.lower()

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key that puts the most urgent kind first: by severity, and then by row.

        All notices have the same rank, so they stay in the order in which they were reported.
        """
        if self.row.severity is Severity.NOTICE:
            return Severity.NOTICE, 0
        return self.row.severity, self.value


DIFFERING = tuple(kind for kind in Kind if kind.row.severity is Severity.DIVERGED)
"""The kinds which mean that a member's rows cannot be trusted."""
