"""`raftctl verify`: compares the databases of all members as of one log index.

One entry makes each member compute the digests of its tables when it applies that entry.
`compare_members` then collects the digests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings, group_of
from raftdjango.entries import RESTORE_LEVEL, Compare
from raftdjango.node.database.comparing import PEER_TIMEOUT_S, POLL_S, diverging_tables
from raftdjango.node.link.calls import GetDigests
from raftdjango.node.link.remote import Caller
from raftdjango.ops.audit_trail import note
from raftdjango.ops.local_node import propose
from raftdjango.ops.parallel import map_in_threads
from raftdjango.ops.status import polling, wait_for_leader, wait_until_open

if TYPE_CHECKING:
    from raftdjango.node.database.comparing import Digests
    from raftdjango.wire.status import MemberStatus


class MemberComparison(NamedTuple):
    """The result of a comparison for one member."""

    node: str
    differing_tables: list[str]
    """The tables in which the member differs from the majority."""
    error: str
    """The reason why the member could not be compared, or an empty string."""


def begin_verify(alias: str, *, timeout_s: float, asked_by: str = "") -> int:
    """Propose the entry at which all members compare their databases, and return its log index."""
    wait_for_leader(alias, timeout_s=timeout_s, level=RESTORE_LEVEL)
    if asked_by:
        note(alias, "request", "Asked to compare the databases.", asked_by=asked_by)
    return propose(alias, Compare())


def compare_members(alias: str, *, timeout_s: float) -> tuple[int, list[MemberComparison]]:
    """Run a comparison, and return its log index and the result for each member."""
    index = begin_verify(alias, timeout_s=timeout_s)
    status = wait_until_open(alias, timeout_s=timeout_s)
    caller = Caller.of_machine(get_settings(), group_of(alias))

    def ask(member: MemberStatus) -> Digests | str:
        try:
            with caller.member(member["id"], member["address"]) as node:
                for _ in polling(PEER_TIMEOUT_S, POLL_S):
                    if (digests := node.ask(GetDigests(index))) is not None:
                        return digests
        except OSError as error:
            return str(error)
        return "it takes too long"

    members = status["members"]
    responses = map_in_threads(ask, members)
    comparisons = []
    for position, (member, digests) in enumerate(zip(members, responses, strict=True)):
        if isinstance(digests, str):
            comparisons.append(MemberComparison(member["id"], [], digests))
            continue
        others = [
            each
            for at, each in enumerate(responses)
            if at != position and not isinstance(each, str)
        ]
        # Without a majority any member may be the wrong one, so `suspect` reports them all.
        comparisons.append(
            MemberComparison(member["id"], diverging_tables(digests, others, suspect=True), "")
        )
    return index, comparisons
