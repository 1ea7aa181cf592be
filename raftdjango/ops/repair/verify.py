"""`raftctl verify`: compare the databases of all members at the same log index.

The command commits a `Compare` entry. Each member computes the digests of its tables when it
applies that entry, and `compare_members()` then collects and compares the digests.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings, group_of
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION, Compare
from raftdjango.node.database.comparing import POLL_INTERVAL_S, DigestDeadline, diverging_tables
from raftdjango.node.link.calls import GetDigests
from raftdjango.node.link.remote import TIMEOUT_S, Caller
from raftdjango.node.tasks import backoff_delays
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import wait_for_leader, wait_until_open
from raftdjango.ops.local_node import propose
from raftdjango.ops.parallel import map_in_threads
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import MemberStatus
    from raftdjango.node.applier.digests import Digests
    from raftdjango.utils.files.progress import ProgressCallback

STEPS_PER_MEMBER = 1000
"""Number of steps that each member contributes to the progress bar."""
FIRST_POLL_DELAY_S = 0.02
"""Delay before asking a member again. It is short because small databases are compared quickly."""


class MemberComparison(NamedTuple):
    """The result of a comparison for one member."""

    node: str
    diverged_tables: list[str]
    """The tables in which the member has diverged from the majority."""
    error: str
    """The reason why the member could not be compared, or an empty string."""


def begin_verify(alias: str, *, timeout_s: float, asked_by: str = "") -> int:
    """Commit the entry that makes all members compare their databases, and return its log index."""
    wait_for_leader(alias, timeout_s=timeout_s, format_version=RESTORE_FORMAT_VERSION)
    if asked_by:
        text = "A comparison of the databases was requested."
        record_event(alias, "request", text, asked_by=asked_by)
    return propose(alias, Compare())


def compare_members(
    alias: str, *, timeout_s: float, progress: ProgressCallback = no_progress
) -> tuple[int, list[MemberComparison]]:
    """Run a comparison, and return its log index and the result for each member."""
    index = begin_verify(alias, timeout_s=timeout_s)
    comparisons = await_comparisons(alias, index, timeout_s=timeout_s, progress=progress)
    assert comparisons is not None
    return index, comparisons


def await_comparisons(
    alias: str,
    index: int,
    *,
    timeout_s: float,
    progress: ProgressCallback = no_progress,
    until: float = math.inf,
) -> list[MemberComparison] | None:
    """Return each member's result, or None if it is still pending at the monotonic time `until`."""
    call_timeout_s = min(TIMEOUT_S, until - time.monotonic())
    if call_timeout_s <= 0:
        return None
    rows = wait_until_open(alias, timeout_s=timeout_s)["members"]
    # Skip members that are leaving, because a leaving member may share its successor's name.
    members = [row for row in rows if row.get("wanted") != "leaving"]
    caller = Caller.of_machine(get_settings(), group_of(alias))
    size = max((member.get("database_bytes") or 0 for member in members), default=0)
    steps_done = {member["id"]: 0 for member in members}

    def report_progress(member: MemberStatus, done: int, total: int) -> None:
        steps_done[member["id"]] = STEPS_PER_MEMBER * done // max(total, 1)
        progress(sum(steps_done.values()), STEPS_PER_MEMBER * len(steps_done))

    def fetch_digests(member: MemberStatus) -> Digests | str | None:
        deadline = DigestDeadline(size)
        delays_s = backoff_delays(FIRST_POLL_DELAY_S, POLL_INTERVAL_S)
        try:
            with caller.member(member["id"], member["address"], call_timeout_s) as node:
                while time.monotonic() < until:
                    response = node.call_blocking(GetDigests(index))
                    digests = deadline.read_response(response)
                    if digests is not None:
                        report_progress(member, 1, 1)
                        return digests
                    report_progress(member, response.offset, response.size)
                    time.sleep(next(delays_s))
        except OSError as error:
            del steps_done[member["id"]]
            if time.monotonic() < until:
                return str(error)
        return None

    names = list(steps_done)
    results = zip(names, map_in_threads(fetch_digests, members), strict=True)
    finished = {name: result for name, result in results if result is not None}
    return _compare_digests(finished) if len(finished) == len(names) else None


def _compare_digests(results: dict[str, Digests | str]) -> list[MemberComparison]:
    """Return the comparison for each member, given either its digests or an error message."""
    digests_by_node = {
        node: result for node, result in results.items() if not isinstance(result, str)
    }
    comparisons = []
    for node, result in results.items():
        if isinstance(result, str):
            comparisons.append(MemberComparison(node, diverged_tables=[], error=result))
            continue
        peer_digests = [digests for peer, digests in digests_by_node.items() if peer != node]
        # If no digest has a majority, any member could be wrong, so treat all members as suspect.
        tables = diverging_tables(result, peer_digests, suspect=True)
        comparisons.append(MemberComparison(node, diverged_tables=tables, error=""))
    return comparisons
