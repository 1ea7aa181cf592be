"""What can be wrong with a database on a node, what each problem blocks, and what to do about it.

`Kind` is the whole policy. The part that notices a problem only describes it, and whoever wants to
use the database asks `Problems.blocking`. Each kind has an entry in docs/troubleshooting.md.
"""

# ruff: noqa: PIE796 - `Kind` numbers its members itself
from __future__ import annotations

from enum import Enum, Flag, auto
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable


class Blocks(Flag):
    """What a node does not do while it has a problem."""

    NOTHING = 0
    READINESS = auto()
    """It is not ready. While the cluster has a leader, its machine then serves no pages."""
    READS = auto()
    """Its machine serves no pages, also while the cluster has no leader."""
    WRITES = auto()
    """It refuses new writes."""
    SERVICE = auto()
    """It refuses all writes and fresh reads until its group is reopened."""
    APPLYING = auto()
    """It applies no entries. All nodes may share the cause, so its machine still serves pages."""
    COPIES = auto()
    """It gives no other node a copy of the database."""
    ARCHIVE = auto()
    """It writes nothing to the archive."""
    FEEDING = auto()
    """It feeds no replica."""


_WAITS = Blocks.READINESS
_OUTSIDE = Blocks.READINESS | Blocks.READS
_WRONG = _OUTSIDE | Blocks.COPIES | Blocks.ARCHIVE | Blocks.FEEDING
_HALTED = Blocks.READINESS | Blocks.APPLYING | Blocks.FEEDING
CLONE = (
    "To make it a site of its own, give it its own SECRET and ARCHIVE, and run manage.py raftctl "
    "clone on each of its machines."
)
_READ_THE_LOG = "If this lasts, read the log of its raftnode."


class Kind(Enum):
    """The kinds of problem, the gravest first: what each blocks, and the operator's next step.

    A kind has no next step if its text says what to do. Members tell each other the names.
    """

    LOST_WRITES = _WRONG | Blocks.SERVICE, ""
    DISK_FULL = _HALTED | Blocks.SERVICE, "Free some space there."
    DAMAGED = _WRONG | Blocks.SERVICE, _READ_THE_LOG
    MAY_BE_DAMAGED = _WRONG, _READ_THE_LOG
    STOPPING = _OUTSIDE, _READ_THE_LOG
    STOPPED_APPLYING = (
        _HALTED | Blocks.SERVICE,
        "Mend the cause and restart its raftnode, or run: {resync} {node}.",
    )
    LACKS_RESTORED_FILE = _HALTED, "It takes a copy from a member that has applied the restore."
    EVICTED = _OUTSIDE, ""
    YIELDS = _OUTSIDE | Blocks.WRITES | Blocks.ARCHIVE, ""
    ASKS_FOR_OTHER_CLUSTERS = _WAITS, _READ_THE_LOG
    RESYNCING = _WRONG, _READ_THE_LOG
    DIFFERS = _WRONG | Blocks.SERVICE, ""
    CANNOT_FOLLOW = _WRONG, _READ_THE_LOG
    NO_SOURCE = _WAITS, _READ_THE_LOG
    DISK_HANGS = _WAITS, _READ_THE_LOG
    SLOW_DISK = (
        _WAITS,
        "Check its disk and processor. If it stays slow and the others are a majority, stop its "
        "raftnode, and run on another machine: manage.py raftctl replace {node}.",
    )
    SQLITE_LOCKED = _WAITS, _READ_THE_LOG
    REBUILDING_INDEXES = _WAITS, "Wait until it has finished."
    LEFT_OUT = _OUTSIDE, _READ_THE_LOG
    BEING_ADDED = _OUTSIDE, _READ_THE_LOG
    NO_LEADER = _WAITS, ""
    NOT_FORMED = _OUTSIDE, _READ_THE_LOG
    SOURCE_NOT_READY = _WAITS, _READ_THE_LOG
    BEHIND = _WAITS, _READ_THE_LOG
    # The operator is not told of these two:
    LEFT_BEHIND = Blocks.READS, ""
    SUSPECT = Blocks.COPIES | Blocks.ARCHIVE, ""
    # Warnings:
    KEPT_WRITES = Blocks.NOTHING, ""
    STUCK_ENTRY = (
        Blocks.NOTHING,
        "If it is a large migration, wait. If none ever will: {reject}.",
    )
    SHARED_DAMAGE = (
        Blocks.NOTHING,
        "Restore a backup that predates the corruption, and then run: {verify}.",
    )
    STALE_INDEX = (
        Blocks.NOTHING,
        "Drop the index or constraint with a migration, correct the rows, and add it again.",
    )
    DISK_LOW = Blocks.NOTHING, "Free some space there."
    OTHER_CLUSTER = Blocks.NOTHING, ""
    COPIED = Blocks.NOTHING, CLONE
    CLOCK = Blocks.NOTHING, "Have all machines take their time from NTP."
    OLD_WORKER = Blocks.NOTHING, ""
    CERTIFICATE = Blocks.NOTHING, ""
    ARCHIVE = Blocks.NOTHING, "Writes go on. Check the archive's folder or storage."
    ARCHIVE_IS_SHARED = Blocks.NOTHING, ""
    ARCHIVE_HAS_THE_SITE = Blocks.NOTHING, ""
    PEER_FAULT = Blocks.NOTHING, ""
    UNREACHED = Blocks.NOTHING, "Check the network between them."

    blocks: Blocks
    next_step: str

    def __new__(cls, blocks: Blocks, next_step: str) -> Kind:  # noqa: PYI034 - Enum is final
        kind = object.__new__(cls)
        kind._value_ = len(cls.__members__)  # Equal rows would otherwise be one member.
        kind.blocks, kind.next_step = blocks, next_step
        return kind

    __hash__ = object.__hash__  # Enum's own is written in Python, and each write looks kinds up.


DIFFERING = Kind.RESYNCING, Kind.DIFFERS
"""The kinds of a member whose rows are not to be trusted."""


class Problem(NamedTuple):
    """A problem that a node has now."""

    kind: Kind
    text: str
    """A clause that follows the node's name and a colon, or a whole sentence with its full stop."""


class Problems:
    """The problems of one group on this node. Only the event loop changes them.

    Threads may ask what blocks `COPIES` or `ARCHIVE`.
    """

    def __init__(self) -> None:
        self._texts: dict[Kind, str] = {}
        self._watches: dict[Kind, Callable[[], str]] = {}
        self.on_leaving_service: Callable[[Problem], None] = lambda problem: None
        """Called when a problem is set that blocks `SERVICE`."""

    def __getitem__(self, kind: Kind) -> str:
        """Return the text of a problem, or "" if the node does not have it."""
        watch = self._watches.get(kind)
        return self._texts.get(kind, "") if watch is None else watch()

    def __setitem__(self, kind: Kind, text: str) -> None:
        """Begin a problem or change its text. An empty text ends it."""
        is_new = text and text != self._texts.get(kind)
        self._texts[kind] = text
        if is_new and Blocks.SERVICE in kind.blocks:
            self.on_leaving_service(Problem(kind, text))

    def watch(self, kind: Kind, describe: Callable[[], str]) -> None:
        """Have a problem whenever `describe` returns a text, for one that no event announces."""
        self._watches[kind] = describe

    def first(self, blocked: Blocks) -> Problem | None:
        """Return the gravest problem that blocks this."""
        for kind in _kinds_that_block(blocked):
            if text := self[kind]:
                return Problem(kind, text)
        return None

    def blocking(self, blocked: Blocks) -> str:
        """Return the text of the gravest problem that blocks this, or "" if none does."""
        problem = self.first(blocked)
        return "" if problem is None else problem.text

    def warnings(self) -> list[Problem]:
        """Return the problems that block nothing."""
        kinds = _kinds_that_block(Blocks.NOTHING)
        return [Problem(kind, text) for kind in kinds if (text := self[kind])]


@cache
def _kinds_that_block(blocked: Blocks) -> tuple[Kind, ...]:
    return tuple(kind for kind in Kind if kind.blocks & blocked or kind.blocks is blocked)


def manual_entry(code: str) -> str:
    """Return where the manual explains the problem with this code."""
    return f"docs/troubleshooting.md#{code}".removesuffix("#")


def sentence(text: object) -> str:
    """Return the text with exactly one full stop at its end."""
    return f"{text}".rstrip(".") + "."
