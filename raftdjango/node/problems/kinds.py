"""Defines the severity, effects, wording and order of each kind of problem.

To add a kind of problem, add a member with a `Row` value to `ProblemKind`. The component that
detects the problem then sets `context.problems[ProblemKind.NAME]` to the detail, which is one or
more complete sentences, and to "" when the problem is resolved (see `active.py`). No other code has
to change, because the following behavior is derived from the `Row`:

* the node suspends the activities in `Row.blocks`;
* every member lists the problem under `health` in its status, and `raftctl status` prints it;
* the metric `raftdjango_problems` has a sample with the problem's code and severity;
* the admin page shows the problem with its next step.

Every problem in `health`, even a `NOTICE`, makes the cluster degraded. If several problems block a
node's readiness, the node reports only the problem that is defined first. For a member with lost
writes, no other problem is shown. A replica or a closed database reports only why it is not ready,
under the code `no_status`, and a replica has no `raftdjango_problems` metric.

Two categories of problem are detected elsewhere. Problems that a member cannot report about itself,
such as being down, are derived in `node/status/summary.py`. Problems with `Severity.NOTE` are
derived by `collect_notes()` in `ops/health/status.py`, and appear neither in `health` nor in the
metric. The site's checks in `ops/health/checks.py` use that severity too.

The test suite requires each kind to have an entry in docs/troubleshooting.md and a test case that
follows its advice.
"""

# ruff: noqa: PIE796 - `ProblemKind` numbers its members itself, so equal rows are not aliases
from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, Flag, IntEnum, auto
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.wire.status import MemberState
from raftdjango.utils.advice import (
    ANOTHER,
    CONTAINER,
    OWN_TOOLS,
    instruction,
    offline_instruction,
    reader,
)
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Callable


class Severity(IntEnum):
    """How urgent a problem is. A lower value is more urgent and is shown first."""

    DATA_AT_RISK = auto()
    """A machine may have the last copy of a write, and following the advice for other problems
    could destroy that copy. The admin page does not offer a repair action at this severity."""
    OUTAGE = auto()
    """The cluster cannot accept writes."""
    DIVERGED = auto()
    """A member's rows differ from those of the other members."""
    UNAVAILABLE = auto()
    """A member is down, or the cluster is electing a leader."""
    NOT_READY = auto()
    """A node is running but is out of service."""
    WARNING = auto()
    """The node is still in service but needs attention."""
    NOTICE = auto()
    """The cluster is waiting for something routine, such as a membership change."""
    NOTE = auto()
    """Information that does not affect the cluster's health. Raftnodes do not report notes;
    `ops/health/status.py` derives them from the status."""
    HIDDEN = auto()
    """The problem restricts the node's activities but is not shown to the operator."""

    @classmethod
    def of_state(cls, state: str) -> Severity:
        """Return the severity of a member's state, for sorting members by urgency."""
        return _SEVERITY_BY_STATE.get(state, cls.NOTICE)


_SEVERITY_BY_STATE: dict[str, Severity] = {
    MemberState.DIFFERS: Severity.DIVERGED,
    MemberState.DOWN: Severity.UNAVAILABLE,
    MemberState.NOT_READY: Severity.NOT_READY,
    MemberState.BEHIND: Severity.WARNING,
    MemberState.UNKNOWN: Severity.NOTICE,
    MemberState.UP: Severity.HIDDEN,
}


class Blocks(Flag):
    """The activities that a node suspends while it has a problem."""

    NOTHING = 0
    READINESS = auto()
    """The node is not ready. If the cluster has a leader, the machine stops serving pages."""
    READS = auto()
    """The machine stops serving pages, even if the cluster has no leader."""
    WRITES = auto()
    """The node rejects new writes."""
    SERVICE = auto()
    """The node rejects all writes and consistent reads until its group is reopened."""
    APPLYING = auto()
    """The node stops applying entries but still serves pages, as all nodes may be affected."""
    SNAPSHOTS = auto()
    """The node does not send snapshots of the database to other nodes."""
    ARCHIVE = auto()
    """The node does not write to the archive."""
    FEEDING = auto()
    """The node does not send entries to replicas."""


class Subject(NamedTuple):
    """What a problem concerns."""

    machine: str
    peer: str
    database_arguments: list[str]
    """The arguments with which a command selects the affected database."""


@dataclass(frozen=True, eq=False)
class Row:
    """The definition of one kind of problem.

    `text` and `next_step` are templates with these placeholders:

    * `{machine}` is the affected machine, and `{peer}` is another machine that is involved.
    * `{detail}` is the description from the code that detected the problem. It consists of complete
      sentences, so a template must not use it in the middle of a sentence.

    If `next_step` recommends a command for a machine or a database, it is a function instead.
    """

    severity: Severity
    blocks: Blocks = Blocks.NOTHING
    text: str = ""
    """The description that the operator reads. The default is "{machine} is not ready. {detail}" if
    the problem blocks readiness, and "{machine}: {detail}" otherwise."""
    next_step: str | Callable[[Subject], str] = ""
    """The action that the operator should take. Omit this if the detail includes advice."""
    is_cluster_wide: bool = False
    """Whether the site view merges reports of this problem across all databases and machines."""
    superseded_by: str = ""
    """The code of a problem that supersedes this one. While the superseding problem blocks the
    node's readiness, this problem is not reported."""


_ALL_TRAFFIC = Blocks.READINESS | Blocks.READS
_ALL_USE_OF_DATA = _ALL_TRAFFIC | Blocks.SNAPSHOTS | Blocks.ARCHIVE | Blocks.FEEDING
_ALL_PROGRESS = Blocks.READINESS | Blocks.APPLYING | Blocks.FEEDING

_DETAIL_ONLY = "{detail}"
"""The `text` template for problems that are displayed as their detail alone."""
_CHECK_LOG_ADVICE = "If the problem persists, check the raftnode's log on the affected machine."
_FREE_SPACE_ADVICE = "Free up disk space on the affected machine."
_DEAD_LETTER_ADVICE = (
    "Open the admin's page 'Queued tasks', read why each task was dead-lettered, and then send the "
    "task again or cancel it."
)
CLONE_ADVICE = (
    "To turn the clone into an independent site, configure separate SECRET and ARCHIVE settings "
    + (
        f"and run '{OWN_TOOLS.command('clone')}' on each of its machines."
        if reader() is OWN_TOOLS
        # The command would name the original site, because the clone's site has no name yet.
        else f"as '{help_command('guides/staging')}' describes."
    )
)


def _advise_slow_disk(subject: Subject) -> str:
    if reader() is OWN_TOOLS:
        step = f"stop the slow raftnode and {instruction('replace', subject.machine, node=ANOTHER)}"
    elif reader() is CONTAINER:
        step = "start its container with an empty volume on another host"
    else:
        step = f"shut it down, replace it with an empty machine, and {instruction('deploy')}"
    return (
        "Check the machine's disk and CPU. If the machine remains slow and the other members "
        f"form a majority, {step}."
    )


def _advise_stopped_applying(subject: Subject) -> str:
    restart = instruction("restart", node=subject.machine)
    resync = instruction("resync", *subject.database_arguments, subject.machine)
    return f"Fix the cause and {restart}. To resync the node instead, {resync}."


def _advise_blocked(subject: Subject) -> str:
    return (
        "If the entry is a large migration, wait for it to finish. If no member will ever be able "
        f"to apply the entry, {instruction('reject', *subject.database_arguments)}."
    )


def _advise_corruption(subject: Subject) -> str:
    verify = instruction("verify", *subject.database_arguments)
    return f"Restore a backup that predates the corruption, and then {verify}."


def _advise_no_majority(subject: Subject) -> str:
    return (
        "Start the missing raftnodes or repair the network. If those machines or their data are "
        f"permanently lost, {offline_instruction('recover')}."
    )


def _advise_down(subject: Subject) -> str:
    if reader().can_deploy:
        return f"To start it, {instruction('start', node=subject.machine)}."
    return "Start its container." if reader() is CONTAINER else "Start its raftnode."


def _advise_awaited_member(subject: Subject) -> str:
    remove = instruction("remove", subject.peer)
    return f"Start the machine's raftnode. If the machine is no longer needed, {remove}."


class ProblemKind(Enum):
    """All kinds of problem. Each enum value is the kind's position in definition order.

    A problem's code is the lowercase name of its kind. Codes are sent to other nodes and appear in
    the JSON status, so a released kind must never be renamed.
    """

    # -- Reasons why a node is not ready. If several apply, the node reports the first. ---------

    LOST_WRITES = Row(Severity.DATA_AT_RISK, _ALL_USE_OF_DATA | Blocks.SERVICE)
    DISK_FULL = Row(
        Severity.NOT_READY, _ALL_PROGRESS | Blocks.SERVICE, next_step=_FREE_SPACE_ADVICE
    )
    DAMAGED = Row(
        Severity.NOT_READY, _ALL_USE_OF_DATA | Blocks.SERVICE, next_step=_CHECK_LOG_ADVICE
    )
    MAY_BE_DAMAGED = Row(Severity.NOT_READY, _ALL_USE_OF_DATA, next_step=_CHECK_LOG_ADVICE)
    STOPPING = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_CHECK_LOG_ADVICE)
    STOPPED_APPLYING = Row(
        Severity.NOT_READY,
        _ALL_PROGRESS | Blocks.SERVICE,
        next_step=_advise_stopped_applying,
    )
    LACKS_RESTORED_FILE = Row(
        Severity.NOT_READY,
        _ALL_PROGRESS,
        next_step="The node will download a snapshot from a member that has applied the restore.",
    )
    EVICTED = Row(Severity.NOT_READY, _ALL_TRAFFIC)
    YIELDS = Row(Severity.NOT_READY, _ALL_TRAFFIC | Blocks.WRITES | Blocks.ARCHIVE)
    ASKS_FOR_OTHER_CLUSTERS = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_CHECK_LOG_ADVICE)
    RESYNCING = Row(Severity.NOT_READY, _ALL_USE_OF_DATA, next_step=_CHECK_LOG_ADVICE)
    DIFFERS = Row(Severity.DIVERGED, _ALL_USE_OF_DATA | Blocks.SERVICE)
    CANNOT_FOLLOW = Row(Severity.NOT_READY, _ALL_USE_OF_DATA, next_step=_CHECK_LOG_ADVICE)
    NO_SOURCE = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_CHECK_LOG_ADVICE)
    DISK_HANGS = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_CHECK_LOG_ADVICE)
    SLOW_DISK = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_advise_slow_disk)
    SQLITE_LOCKED = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_CHECK_LOG_ADVICE)
    REBUILDING_INDEXES = Row(
        Severity.NOT_READY, _ALL_TRAFFIC, next_step="Wait for the rebuild to finish."
    )
    LEFT_OUT = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_CHECK_LOG_ADVICE)
    BEING_ADDED = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_CHECK_LOG_ADVICE)
    NO_LEADER = Row(Severity.NOT_READY, Blocks.READINESS)
    NOT_FORMED = Row(Severity.NOT_READY, _ALL_TRAFFIC, next_step=_CHECK_LOG_ADVICE)
    SOURCE_NOT_READY = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_CHECK_LOG_ADVICE)
    BEHIND = Row(Severity.NOT_READY, Blocks.READINESS, next_step=_CHECK_LOG_ADVICE)

    # -- Restrictions that a node does not report. ----------------------------------------------

    LEFT_BEHIND = Row(Severity.HIDDEN, Blocks.READS)
    REAPPLYING = Row(Severity.HIDDEN, Blocks.READS)
    SUSPECT = Row(Severity.HIDDEN, Blocks.SNAPSHOTS | Blocks.ARCHIVE)

    # -- Problems of a node that stays ready. The node reports all that apply. ------------------

    KEPT_WRITES = Row(Severity.DATA_AT_RISK, text=_DETAIL_ONLY)
    MISSING_WRITES = Row(Severity.WARNING, text=_DETAIL_ONLY, is_cluster_wide=True)
    STUCK_ENTRY = Row(
        Severity.WARNING,
        text=_DETAIL_ONLY,
        next_step=_advise_blocked,
        is_cluster_wide=True,
    )
    SHARED_DAMAGE = Row(
        Severity.WARNING,
        next_step=_advise_corruption,
    )
    STALE_INDEX = Row(
        Severity.WARNING,
        next_step="Drop the index or constraint in a migration, correct the rows, and then "
        "recreate the index or constraint.",
    )
    SYNC_FAILED = Row(
        Severity.WARNING,
        next_step="End any long-running queries on the affected machine, and check its disk and "
        "its raftnode's log. If the errors continue, replace the machine.",
    )
    LONG_READER = Row(
        Severity.WARNING,
        next_step="If the work is stuck or can wait, stop or restart that process. The files then "
        "shrink by themselves.",
    )
    DISK_LOW = Row(Severity.WARNING, next_step=_FREE_SPACE_ADVICE)
    OTHER_CLUSTER = Row(Severity.WARNING, superseded_by="yields")
    COPIED = Row(Severity.WARNING, text=_DETAIL_ONLY, next_step=CLONE_ADVICE)
    CLOCK = Row(
        Severity.WARNING,
        text=_DETAIL_ONLY,
        next_step="Synchronize the clocks of all machines with NTP.",
    )
    PARTLY_REMOVED = Row(Severity.WARNING, text=_DETAIL_ONLY)
    OLD_WORKER = Row(Severity.WARNING)
    CERTIFICATE = Row(Severity.WARNING)
    ARCHIVE = Row(
        Severity.WARNING,
        text=_DETAIL_ONLY,
        next_step="Writes are not affected. Check the archive's directory or storage backend.",
        is_cluster_wide=True,
    )
    ARCHIVE_IS_SHARED = Row(Severity.WARNING, text=_DETAIL_ONLY, is_cluster_wide=True)
    ARCHIVE_HAS_THE_SITE = Row(Severity.WARNING, text=_DETAIL_ONLY, is_cluster_wide=True)
    PEER_FAULT = Row(Severity.WARNING, text=_DETAIL_ONLY)
    UNREACHED = Row(
        Severity.WARNING,
        text=_DETAIL_ONLY,
        next_step="Check the network between the two machines.",
    )

    # -- Problems that no member can report about itself. `status/summary.py` detects them. -----

    OTHER_HISTORY = Row(
        Severity.DATA_AT_RISK,
        text="{machine} and {peer} each have writes that are missing on the other machine.",
        next_step="Do not wipe either machine. Start all raftnodes, and then "
        f"{instruction('status')} for instructions on saving the writes.",
    )
    NO_STATUS = Row(Severity.OUTAGE, text=_DETAIL_ONLY)
    NO_MAJORITY = Row(
        Severity.OUTAGE,
        text=_DETAIL_ONLY,
        next_step=_advise_no_majority,
    )
    DISKS_HANG = Row(
        Severity.OUTAGE, text=_DETAIL_ONLY, next_step="Check the disks of the affected machines."
    )
    NOT_ELECTED = Row(
        Severity.OUTAGE,
        text="No leader has been elected.",
        next_step="Check the raftnode log on each machine.",
    )
    DOWN = Row(Severity.UNAVAILABLE, text="{machine} is down.", next_step=_advise_down)
    ELECTING = Row(Severity.UNAVAILABLE, text="Writes are paused while the members elect a leader.")
    UNHEARD = Row(
        Severity.NOTICE,
        text="{machine} has not reported its status yet.",
        next_step="Wait a few seconds.",
    )
    LEAVING = Row(Severity.NOTICE, text="{machine} is being removed.")
    AWAITS_VOTE = Row(
        Severity.NOTICE, text="{machine} will become a voter as soon as it has caught up."
    )
    AWAITED = Row(
        Severity.NOTICE,
        text="{peer} has not joined the cluster yet.",
        next_step=_advise_awaited_member,
    )

    # -- Notes. `ops/health/status.py` derives them from the status. ----------------------------

    LOCAL = Row(Severity.NOTE, text=_DETAIL_ONLY)
    REPLICA = Row(Severity.NOTE, text=_DETAIL_ONLY)
    RELEASES = Row(Severity.NOTE, text=_DETAIL_ONLY)
    LOG = Row(Severity.NOTE, text=_DETAIL_ONLY)
    LONG_ENTRY = Row(Severity.NOTE, text=_DETAIL_ONLY)
    LONG_ROW_LOCK = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="If the transaction is stuck, stop its process to release the rows.",
    )
    HEALED = Row(Severity.NOTE, text=_DETAIL_ONLY)
    OVERLOADED = Row(Severity.NOTE, text=_DETAIL_ONLY)

    # -- Findings of the checks in `ops/health/checks.py`, in the order in which they are shown.
    # They affect the health of the site, but not the health of the cluster.

    MAINTENANCE = Row(Severity.NOTE, text="{machine} is showing the maintenance page.")
    CUTOVER = Row(
        Severity.NOTE,
        text="{machine} serves no visitors, because a cutover or a restore is in progress.",
        next_step=f"Wait for it to finish. If it has already succeeded, {instruction('deploy')}.",
    )
    OUTDATED_VOLUME = Row(Severity.NOTE, text="The volume of {machine} is outdated.")
    UNCONFIRMED_VOLUME = Row(
        Severity.NOTE,
        text="The container of {machine} has started without an answer from the bucket, so its "
        "data may be outdated.",
        next_step="Make sure that the site has not been restored elsewhere, and repair the access "
        "to the bucket.",
    )
    STARTING_CONTAINER = Row(Severity.NOTE, text="The container of {machine} is not serving yet.")
    WAITING_CONTAINER = Row(Severity.NOTE, text="The container of {machine} serves no visitors.")
    AUTOMATIC_RESTORE = Row(
        Severity.NOTE,
        text="The site lost its volumes, and was restored automatically within the last hour. "
        "{detail}",
        next_step="If an earlier volume still exists, keep it, because it may have those writes.",
    )
    UNSAVED_FILES = Row(Severity.NOTE, text=_DETAIL_ONLY)
    IGNORED_FILES = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="Run 'raftdjango init' in the project, which updates .dockerignore, and "
        "build the image again. If others can read this image, change any secrets in those "
        "files.",
    )
    UNCLAIMED_ARCHIVE = Row(Severity.NOTE, text=_DETAIL_ONLY)
    WEB_SERVER = Row(
        Severity.NOTE,
        text="The web server on {machine} is stopped or keeps crashing.",
        next_step=_DETAIL_ONLY,
    )
    UNRESPONSIVE_PROXY = Row(Severity.NOTE, text="{detail} Visitors may be unable to connect.")
    INVALID_CERTIFICATE = Row(
        Severity.NOTE, text="{detail} Visitors who reach that machine get a security error."
    )
    UNFIT_RELEASE = Row(
        Severity.NOTE,
        text="The release on {machine} does not fit the data, so its requests may fail.",
        next_step=_DETAIL_ONLY,
    )
    OUTDATED_RELEASE = Row(
        Severity.NOTE,
        text="{machine} has missed a deploy, so it leaves visitors and tasks to other machines.",
        next_step=_DETAIL_ONLY,
    )
    REJECTED_REQUESTS = Row(
        Severity.NOTE,
        text="Visitors have been rejected for minutes. {detail}",
        next_step="Find the slow views on the admin's page for the database, and speed them up. "
        "Alternatively, use larger machines, or block the clients that cause the load.",
    )
    UNTAKEN_TASKS = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="Start a Celery worker for that queue, or cancel the tasks on the admin's page "
        "'Queued tasks'.",
    )
    DELAYED_TASKS = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="Look on the admin's page 'Queued tasks' for the tasks that keep the workers "
        "busy. Cancel the tasks that you don't need, or run more worker processes.",
    )
    UNSENT_CHANGES = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="If you have renamed or moved the function, pass name={peer} to its "
        "@shared_task. If you no longer need these changes, add {peer} to the list "
        "RAFTDJANGO['REMOVED_TASKS']. If the task is unchanged, check the log of Celery beat.",
    )
    STOPPED_UNIT = Row(Severity.NOTE, text=_DETAIL_ONLY)
    DEAD_LETTERS = Row(Severity.NOTE, text=_DETAIL_ONLY, next_step=_DEAD_LETTER_ADVICE)
    FAILED_JOB = Row(Severity.NOTE, text=_DETAIL_ONLY)
    INTERRUPTED_JOB = Row(Severity.NOTE, text=_DETAIL_ONLY)
    LATE_RUN = Row(Severity.NOTE, text=_DETAIL_ONLY)
    RESTORE_SPACE = Row(
        Severity.NOTE, text=_DETAIL_ONLY, next_step="Free up space, or enlarge the disk."
    )
    OVERDUE_RENEWAL = Row(Severity.NOTE, text=_DETAIL_ONLY)
    OVERDUE_BACKUP = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="Check that the backup timer is enabled on every machine. To make a backup now "
        f"and see any errors, {instruction('autobackup', '--force')}.",
    )
    FAILED_REHEARSAL = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="Fix the cause on {peer}. If the archive's files are at fault, wait until the "
        "nodes have written a new base backup. Then "
        f"{instruction('autobackup', '--rehearse')}.",
    )
    STALE_CHECKS = Row(
        Severity.NOTE,
        text="The alert service on {machine} has stopped checking the site.",
        next_step="Check that the disk has free space, and restart that service. If you have "
        "removed the service on purpose, delete DATA_DIR/*/checks.json on {machine}.",
    )
    FAILED_CHECK = Row(
        Severity.NOTE,
        text=_DETAIL_ONLY,
        next_step="Fix the cause. If the problem persists, restart the alert service on {machine}.",
    )
    HELD_TASKS = Row(Severity.NOTE, text=_DETAIL_ONLY, next_step=_DEAD_LETTER_ADVICE)
    UNCHECKED = Row(
        Severity.NOTE,
        text="No alert service reports on the web server and other services of {peer}.",
    )

    # -- Problems that only the operator's computer detects, by logging in to the machines. -----

    UNAVAILABLE_MACHINE = Row(
        Severity.NOTE,
        text="{machine} could not be inspected over SSH.",
        next_step="Fix the error that is shown for each machine, and run this command again.",
    )
    DIFFERENT_RELEASES = Row(
        Severity.NOTE, text="The machines run different releases.", next_step=_DETAIL_ONLY
    )

    UNKNOWN = Row(Severity.NOTICE)
    """The fallback for any code that is not defined here, such as a code from a newer release."""

    row: Row

    def __new__(cls, row: Row) -> ProblemKind:  # noqa: PYI034 - Enum is final
        kind = object.__new__(cls)
        kind._value_ = len(cls.__members__)
        kind.row = row
        return kind

    # Kinds are hashed on every write, and `Enum.__hash__` is slow because it is written in Python.
    __hash__ = object.__hash__

    @classmethod
    def from_code(cls, code: str) -> ProblemKind:
        """Return the kind that has this code, or `UNKNOWN`."""
        return cls.__members__.get(code.upper(), cls.UNKNOWN)

    @property
    def code(self) -> str:
        """The identifier of this kind in JSON, in metrics, in peer reports and in the manual."""
        return self.name.lower()

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key that orders kinds by severity (most urgent first), then as defined.

        All notices have the same rank, so they stay in the order in which they were reported.
        """
        if self.row.severity is Severity.NOTICE:
            return Severity.NOTICE, 0
        return self.row.severity, self.value


DIVERGED_KINDS = (ProblemKind.RESYNCING, ProblemKind.DIFFERS)
"""The kinds of problem indicating that a member's data cannot be trusted."""
