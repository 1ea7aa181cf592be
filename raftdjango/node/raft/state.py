"""The state of a group that several of its parts read."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.entries import member_name
from raftdjango.node.raft.loop import monotonic_ms

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftcore import RaftCore
    from raftdjango.conf import Settings

OUTAGE_ELECTIONS = 4
"""Writes wait for a leader for at least so many election timeouts."""
OLD_WORKER_S = 60.0
"""For how long the status tells of a refused worker, which may have ended since."""


def outage_s(settings: Settings) -> float:
    """Return how long without a leader counts as an outage, which no election would explain."""
    elections_s = OUTAGE_ELECTIONS * settings.election_timeout_ms / 1000
    return max(settings.commit_timeout_s / 2, elections_s)


@dataclass(slots=True, eq=False)
class GroupState:
    """This node's role and progress in one group. Only the event loop changes it.

    Role, term and leader are those that the core last reported. They differ from the core's own
    until its effects are carried out, and after a full disk has stopped it.
    """

    name: str
    """The name of the group."""
    node_id: str
    """This node's id in Raft. For a machine that joined later, it includes the incarnation."""
    core: RaftCore
    term: int = 0
    applied_index: int = 0
    """The last applied entry that the event loop has heard of."""
    level: int = 1
    """The cluster's level as of `applied_index`."""
    cluster_id: bytes = b""
    """Empty until the cluster has formed."""
    role: Role = Role.FOLLOWER
    role_since_ms: int = 0
    leader: str | None = None
    leaderless_since: float | None = None
    """The monotonic time since which no leader is known, or None while one is."""
    outage_s: float = math.inf
    """How long without a leader counts as an outage, which no election would explain."""
    has_caught_up: bool = False
    """Whether the database shows all that was committed when this node first heard of a leader."""
    stopping: bool = False
    is_from_copy: bool = False
    """Whether the group was reopened because another member's snapshot replaced the database."""
    applier_fault: str = ""
    """The error that stopped the applier; empty while it runs."""
    damage: str = ""
    """While files may be damaged: what is wrong, and what the node does about it or waits for."""
    database_damage: str = ""
    """What is wrong with the database, once that is certain. A snapshot then gets a new file."""
    copy_waits_for: Callable[[], str] = field(default=lambda: "")
    """Says why no member has given the snapshot that this node is asking for."""
    healed: str = ""
    """What this raftnode has last healed in the group, and where it keeps the damaged files."""
    wants_to_join: bool = False
    """Whether the raftnode was started with `--join`."""
    join_refusal: str = ""
    """While this node is in no cluster: why the members have not let it in, to end a line."""
    looks_around: str = ""
    """A message while this node waits to hear whether there is another cluster. Writes wait."""
    other_cluster: str = ""
    """While another cluster answers: which of the two stays in service, and what to do."""
    yields: str = ""
    """The same text if it is this cluster that has left service. Writes are refused."""
    disk_low: str = ""
    """A warning while the disk of the log or of the database is nearly full; otherwise empty."""
    disk_full: str = ""
    """A message from the first write that failed on a full disk until the group is reopened."""
    old_worker_at: float = -math.inf
    """When a worker of 0.1 or 0.2 was last refused."""

    @property
    def has_old_worker(self) -> bool:
        """Whether a worker of 0.1 or 0.2 has lately tried to write."""
        return self.now() - self.old_worker_at < OLD_WORKER_S

    @property
    def machine(self) -> str:
        """This node's name as operators know it."""
        return member_name(self.node_id)

    @property
    def commit_index(self) -> int:
        """The last entry that this node knows to be committed."""
        return self.core.commit_index

    @property
    def role_age_ms(self) -> int:
        """The time since role, term or leader last changed."""
        return monotonic_ms() - self.role_since_ms

    @property
    def is_read_only(self) -> bool:
        """Whether the cluster has been without a leader for so long that writes need not wait."""
        since = self.leaderless_since
        return since is not None and bool(self.cluster_id) and self.now() - since >= self.outage_s

    def now(self) -> float:
        """Return the monotonic time in seconds, in which all deadlines are given."""
        return time.monotonic()

    def cluster_time_ms(self) -> int:
        """Estimate the present cluster time."""
        return self.core.cluster_time_ms(monotonic_ms())
