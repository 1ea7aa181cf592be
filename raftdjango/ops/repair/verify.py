"""`raftctl verify`: compares the databases of all members as of one log index.

One entry makes each member compute the digests of its tables when it applies that entry.
`compare_members` then collects the digests.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings, group_of
from raftdjango.entries import RESTORE_FORMAT_VERSION, Compare
from raftdjango.fileio.progress import no_progress
from raftdjango.node.database.comparing import POLL_S, DigestDeadline, diverging_tables
from raftdjango.node.link.calls import GetDigests
from raftdjango.node.link.remote import Caller
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.health.status import wait_for_leader, wait_until_open
from raftdjango.ops.local_node import propose
from raftdjango.ops.parallel import map_in_threads

if TYPE_CHECKING:
    from raftdjango.applier.digests import Digests
    from raftdjango.fileio.progress import Progress
    from raftdjango.wire.status import MemberStatus

PARTS = 1000
"""The parts in which each member's progress is counted."""


class MemberComparison(NamedTuple):
    """The result of a comparison for one member."""

    node: str
    differing_tables: list[str]
    """The tables in which the member differs from the majority."""
    error: str
    """The reason why the member could not be compared, or an empty string."""


def begin_verify(alias: str, *, timeout_s: float, asked_by: str = "") -> int:
    """Propose the entry at which all members compare their databases, and return its log index."""
    wait_for_leader(alias, timeout_s=timeout_s, level=RESTORE_FORMAT_VERSION)
    if asked_by:
        note(alias, "request", "Asked to compare the databases.", asked_by=asked_by)
    return propose(alias, Compare())


def compare_members(
    alias: str, *, timeout_s: float, progress: Progress = no_progress
) -> tuple[int, list[MemberComparison]]:
    """Run a comparison, and return its log index and the result for each member."""
    index = begin_verify(alias, timeout_s=timeout_s)
    rows = wait_until_open(alias, timeout_s=timeout_s)["members"]
    # One that is leaving may have the name of its successor.
    members = [row for row in rows if row.get("wanted") != "leaving"]
    caller = Caller.of_machine(get_settings(), group_of(alias))
    size = max((member.get("database_bytes") or 0 for member in members), default=0)
    parts_done = {member["id"]: 0 for member in members}

    def show(member: MemberStatus, done: int, total: int) -> None:
        parts_done[member["id"]] = PARTS * done // max(total, 1)
        progress(sum(parts_done.values()), PARTS * len(parts_done))

    def ask(member: MemberStatus) -> Digests | str:
        patience = DigestDeadline(size)
        try:
            with caller.member(member["id"], member["address"]) as node:
                while (
                    digests := patience.read_response(
                        answer := node.call_blocking(GetDigests(index))
                    )
                ) is None:
                    show(member, answer.offset, answer.size)
                    time.sleep(POLL_S)
        except OSError as error:
            del parts_done[member["id"]]
            return str(error)
        show(member, 1, 1)
        return digests

    names = list(parts_done)
    return index, _judge(dict(zip(names, map_in_threads(ask, members), strict=True)))


def _judge(answers: dict[str, Digests | str]) -> list[MemberComparison]:
    """Return each member's result, given its digests or the reason why it has given none."""
    digests = {node: each for node, each in answers.items() if not isinstance(each, str)}
    comparisons = []
    for node, answer in answers.items():
        if isinstance(answer, str):
            comparisons.append(MemberComparison(node, [], answer))
            continue
        others = [each for other, each in digests.items() if other != node]
        # Without a majority any member may be the wrong one, so `suspect` reports them all.
        differing = diverging_tables(digests[node], others, suspect=True)
        comparisons.append(MemberComparison(node, differing, ""))
    return comparisons
