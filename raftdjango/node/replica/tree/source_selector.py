"""Select the source that a replica follows. This module performs no I/O and reads no clock.

The tree has no central coordinator. A replica sends a report to its source once a second, and the
response describes the state of that source. When the replica has a reason to switch (see
`SearchGoal`), it searches for a better source by sending the same report to other nodes, one at a
time. It keeps following its current source during the search. The replica switches immediately to
a candidate that has no penalties. If there is no such candidate, the replica considers the best
remaining candidate at the end of the search (see `Drawbacks`).

Sequence numbers prevent cycles. Each member includes an increasing sequence number in its
responses. A replica only follows a node whose sequence number is higher than its own, and then sets
its own number to that value minus one. Because sequence numbers never decrease, all descendants of
a replica have lower numbers than the replica itself. A replica therefore never follows a
descendant, even if its view of the tree is outdated. Babel avoids routing loops in a similar way
(RFC 8966, section 2.4).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.wire.tree_pb2 import Report, ReportResponse
from raftdjango.node.replica.tree.branches import add_branches, count_replicas
from raftdjango.node.replica.tree.slots import (
    REPORT_INTERVAL_S,
    RESPONSE_TIMEOUT_S,
    SLOTS_MAX,
    Slots,
    decode_report,
)
from raftdjango.node.status.condition import LAG_ENTRIES_MAX, ApplyDelay

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from random import Random

    from raftdjango.formats.wire.status import ReplicaStatus

GRACE_PERIOD_S = 3.0
"""A replica tolerates an unhealthy source for this duration multiplied by its depth in the tree.
Replicas near the root therefore switch first, and their descendants do not need to switch at all.
"""
PROBE_INTERVAL_S = 0.25
"""Delay after which a search probes the next node, even if the previous node has not responded."""
PROBES_MAX = 24
"""Number of probes after which a search stops probing replicas."""
UNREADY_CANDIDATES_MAX = 3
"""A search stops probing replicas after it has found this many candidates that are not ready."""
BACKOFF_S = 1.0
"""Initial delay after an unsuccessful search. The delay doubles after each further failure."""
BACKOFF_MAX_S = 16.0
"""Maximum delay between searches while the replica has a responsive source."""
URGENT_BACKOFF_MAX_S = 4.0
"""Maximum delay between searches while the replica has no responsive source."""
SLOT_TIMEOUT_S = 5.0
"""How long a replica waits for candidates to become ready before it accepts a suboptimal source,
such as a node without a free slot."""
FIRST_SLOT_TIMEOUT_S = 300.0
"""The timeout that replaces `SLOT_TIMEOUT_S` while the replica has no database. The wait is longer
because replicas that started at the same time must download their own snapshots before becoming
sources."""
FAILURE_PENALTY_S = 30.0
"""For this long after a failure, a source is selected only as a last resort."""
PROBLEM_LENGTH_MAX = 200


class ReplicaInfo(NamedTuple):
    """The local state of a replica that is relevant to selecting a source."""

    applied_index: int
    """The index of the last applied entry, or 0 if the replica has no usable database."""
    first_index: int
    """The index of the oldest entry that the replica can send to other replicas."""
    problem: str
    """The reason why the replica cannot act as a source, or "". The text is displayed after the
    node's name, for example "needs a snapshot of the database"."""
    members: Mapping[str, str]
    """The members' URLs, keyed by name. Used until another node provides a list of members."""
    has_lock_holders: bool = False
    """Whether transactions hold locks through the current source."""


class Drawbacks(NamedTuple):
    """The penalties used to rank candidate sources, in descending order of severity.

    Instances are compared as tuples, so the smaller value belongs to the better source.
    """

    is_partitioned: bool
    has_failed: bool
    has_problem: bool
    is_missing_entries: bool
    belongs_downstream: bool
    """Whether the candidate is configured to follow this replica, and therefore belongs below this
    replica in the tree."""
    is_full: bool
    is_full_leader: bool


class SearchGoal(Enum):
    """The reason why a replica is searching for a new source."""

    WORKING_SOURCE = auto()
    """The source is missing, is unresponsive, or has had a problem for too long."""
    FREE_SLOT = auto()
    """The source has no slot for the replica, because it is at capacity or is the leader."""
    BETTER_POSITION = auto()
    """The replica could move under a node named by `--follow`, or one hop closer to the root."""


class _Candidate(NamedTuple):
    drawbacks: Drawbacks
    url: str
    response: ReportResponse


@dataclass(slots=True)
class _Search:
    """The state of one pass over the nodes that might be a better source."""

    urls: list[str]
    """A stack of URLs to probe. The last URL is probed first."""
    probed_urls: set[str] = field(default_factory=set)
    best: _Candidate | None = None
    skip_leader: bool = False
    """Whether an up-to-date node other than the leader has responded, which makes it unnecessary to
    probe the leader."""
    unready_count: int = 0
    """The number of nodes that have responded but cannot be followed yet."""
    found_low_sequence: bool = False
    """Whether a better candidate was rejected only because its sequence number was too low."""


class SourceSelector:
    """Determines one replica's position in the tree of one group.

    The caller must call `step` at the time `wake_at` and after calling any event handler. The
    caller must also send the reports that `step` returns, and then call either `on_response` or
    `on_no_response` once for each report. All times are in monotonic seconds.

    `url` is the address at which other replicas can reach this replica, or "" if they cannot.
    """

    def __init__(
        self,
        name: str,
        url: str,
        follow_urls: Sequence[str],
        get_info: Callable[[], ReplicaInfo],
        rng: Random,
    ) -> None:
        self._name = name
        self._url = url
        self._get_info = get_info
        self._rng = rng
        self._names_by_follow_url = dict.fromkeys(follow_urls, "")
        """Maps each `--follow` URL to the node's name, or to "" if the name is not known yet."""
        self._slots = Slots()
        self.source: str | None = None
        self._upstream = ReportResponse()
        """The latest response from the current or previous source."""
        self._is_source_unresponsive = False
        self._source_healthy_at = 0.0
        """The time at which the source was selected or last reported that it had no problem."""
        self._grace_period_s = GRACE_PERIOD_S
        self._sequence = 0
        self._is_sequence_frozen = False
        """Whether this replica's sequence number is frozen until a better source exceeds it."""
        self._leader = ""
        self._members: Mapping[str, str] = {}
        self._commit_index = 0
        self._lag = 0
        self._apply_delay = ApplyDelay()
        self._is_behind = True
        self._failed_at_by_url: dict[str, float] = {}
        self._in_flight_urls: dict[str, float] = {}
        """The URLs from which a response is outstanding, and the time of each report."""
        self._goal: SearchGoal | None = None
        self._goal_since = 0.0
        self._search: _Search | None = None
        self._backoff_s = BACKOFF_S
        self._next_report_at = 0.0
        self._next_probe_at = 0.0
        self.wake_at = 0.0

    # -- Events ----------------------------------------------------------------------------------

    def step(self, now: float) -> list[tuple[str, bytes]]:
        """Return the reports that are due, as pairs of a destination URL and an encoded report."""
        goal = self._determine_goal(now)
        if goal is not self._goal:
            self._set_goal(goal, now)
        urls = []
        if self._goal and now >= self._next_probe_at:
            probe_url = self._continue_search(now)
            if probe_url:
                urls.append(probe_url)
        if self.source and now >= self._next_report_at and self.source not in self._in_flight_urls:
            self._next_report_at = now + REPORT_INTERVAL_S
            urls.append(self.source)
        self._in_flight_urls.update(dict.fromkeys(urls, now))
        self.wake_at = self._next_wakeup(now)
        return [(url, self._encode_report(url, now)) for url in urls]

    def _next_wakeup(self, now: float) -> float:
        deadlines = (self._next_report_at, self._next_probe_at, now + REPORT_INTERVAL_S)
        return min(deadline for deadline in deadlines if deadline > now)

    def on_response(self, url: str, response: ReportResponse, now: float) -> None:
        """Handle the response to a report."""
        self._in_flight_urls.pop(url, None)
        if url in self._names_by_follow_url:
            self._names_by_follow_url[url] = response.name
        if response.members and (not response.problem or not self._members):
            self._leader = response.leader
            self._members = response.members
        if url == self.source:
            if self._has_higher_sequence(response):
                self._on_source_response(response, now)
            else:  # The source has restarted and might now be a descendant of this replica.
                self.source = None
        elif self._search and url in self._search.probed_urls:
            self._next_probe_at = now
            self._on_probe_response(self._search, url, response, now)

    def on_no_response(self, url: str, now: float) -> None:
        """Handle a report that has failed or has timed out."""
        self._in_flight_urls.pop(url, None)
        if url == self.source:
            # The source may still be sending a snapshot, so keep it until a replacement is found.
            self._is_source_unresponsive = True
        elif self._search:
            self._next_probe_at = now

    def on_failed(self, url: str, now: float) -> None:
        """Abandon a source that has failed to provide entries or a snapshot."""
        self._failed_at_by_url = {
            failed_url: failed_at
            for failed_url, failed_at in self._failed_at_by_url.items()
            if now - failed_at < FAILURE_PENALTY_S
        }
        self._failed_at_by_url[url] = now
        if url == self.source:
            self.source = None

    def handle_report(self, data: bytes, now: float) -> bytes:
        """Respond to another replica's report. Raise `ValueError` if the report is malformed."""
        report = decode_report(data)
        info = self._get_info()
        upstream = self._upstream if self._has_responsive_source else None
        response = ReportResponse(
            name=self._name,
            sequence=self._sequence,
            problem=self.problem,
            member=upstream.member if upstream is not None else "",
            path=[*self._upstream.path, self._name] if self.source else [self._name],
            commit_index=max(self._commit_index, info.applied_index),
            first_index=info.first_index,
            leader=self._leader,
            members=self._members,
            follow=self._names_by_follow_url,
            source_url=self.source,
        )
        self._slots.assign(response, report, SLOTS_MAX, now, upstream)
        return response.SerializeToString()

    # -- Status ----------------------------------------------------------------------------------

    @property
    def problem(self) -> str:
        """The reason why this replica is not up to date, or "" if it is.

        Other nodes display this text after the replica's name, so it must start with a verb.
        """
        if not self._has_responsive_source:
            return "has no source"
        if problem := self._get_info().problem:
            return problem[:PROBLEM_LENGTH_MAX]
        if self._upstream.problem:
            return "has a source that is not up to date"
        return "is behind" if self._is_behind else ""

    def status(self, now: float, last_failure: str = "") -> ReplicaStatus:
        """Return the `replica` section of the status."""
        has_source = self._has_responsive_source
        upstream = self._upstream if has_source else ReportResponse()
        return {
            "source": upstream.name or None,
            "source_address": self.source if has_source else None,
            "path": [name for name in (upstream.member, *upstream.path) if name],
            "lag": self._lag if has_source else None,
            "problem": self.problem,
            "replicas": count_replicas(self._slots.branches(now)),
            "last_failure": "" if upstream.name else last_failure,
        }

    @property
    def _has_responsive_source(self) -> bool:
        return self.source is not None and not self._is_source_unresponsive

    def _encode_report(self, url: str, now: float) -> bytes:
        report = Report(sequence=self._sequence, follows=url == self.source)
        branch = report.branch
        branch.name = self._name
        branch.url = self._url
        branch.lag = self._lag
        branch.problem = self.problem
        add_branches(branch, self._slots.branches(now))
        return report.SerializeToString()

    # -- The current source ----------------------------------------------------------------------

    def _has_higher_sequence(self, response: ReportResponse) -> bool:
        """Return whether the responding node's sequence number proves it is not a descendant."""
        return response.sequence > self._sequence

    def _switch_to(self, url: str, response: ReportResponse, now: float) -> None:
        self.source = url
        self._source_healthy_at = now
        self._next_report_at = now
        self._set_goal(None, now)
        self._on_source_response(response, now)

    def _on_source_response(self, response: ReportResponse, now: float) -> None:
        # The grace period is not recalculated while the same source has a problem. Otherwise, a
        # source that moves closer to the root to fix its problem would have less time to catch up.
        if not self._upstream.problem or response.name != self._upstream.name:
            self._grace_period_s = GRACE_PERIOD_S * (1 + len(response.path))
        self._upstream = response
        self._is_source_unresponsive = False
        if not self._is_sequence_frozen:
            self._sequence = response.sequence - 1
        if not response.problem:
            self._source_healthy_at = now
        applied_index = self._get_info().applied_index
        self._commit_index = response.commit_index
        self._lag = max(0, response.commit_index - applied_index)
        is_late = self._apply_delay.is_late(now, response.commit_index, applied_index)
        self._is_behind = is_late or (self._is_behind and self._lag > LAG_ENTRIES_MAX)

    # -- Deciding when to search -----------------------------------------------------------------

    def _determine_goal(self, now: float) -> SearchGoal | None:
        """Return the reason to search for a new source, or None if no search is needed."""
        if not self._has_responsive_source:
            return SearchGoal.WORKING_SOURCE
        if self._upstream.problem:
            is_overdue = now - self._source_healthy_at >= self._grace_period_s
            return SearchGoal.WORKING_SOURCE if is_overdue else None
        if self._get_info().problem:  # Switching sources would interrupt a snapshot download.
            return None
        if not self._upstream.has_slot:
            return SearchGoal.FREE_SLOT
        return SearchGoal.BETTER_POSITION if self._better_position_urls() else None

    def _set_goal(self, goal: SearchGoal | None, now: float) -> None:
        self._goal = goal
        self._goal_since = now
        self._search = None
        self._is_sequence_frozen = False
        self._next_probe_at = now
        self._backoff_s = BACKOFF_S

    def _better_position_urls(self) -> list[str]:
        upstream = self._upstream
        urls = self._preferred_urls() if self._should_return_to_preferred() else []
        if upstream.may_move_up and upstream.name not in self._names_by_follow_url.values():
            urls.append(upstream.source_url)
        return urls

    def _should_return_to_preferred(self) -> bool:
        """Return whether this replica should try to move under a node named by `--follow`."""
        if self._is_in_preferred_subtree(self._upstream):
            return False
        # If the source has a `--follow` URL in common with this replica, the source will move there
        # and take its subtree along.
        return self._names_by_follow_url.keys().isdisjoint(self._upstream.follow)

    def _is_in_preferred_subtree(self, response: ReportResponse) -> bool:
        """Return whether the responding node, or one of its ancestors, is named by `--follow`."""
        return any(
            name and (name == response.member or name in response.path)
            for name in self._names_by_follow_url.values()
        )

    def _preferred_urls(self) -> list[str]:
        """Return the `--follow` URLs, excluding any that are known to belong to the leader."""
        leader_url = self._members.get(self._leader)
        return [
            url
            for url, name in self._names_by_follow_url.items()
            if url != leader_url and not (name and name == self._leader)
        ]

    # -- Searching -------------------------------------------------------------------------------

    def _continue_search(self, now: float) -> str | None:
        """Return the next URL to probe, or None if there are no more candidates.

        Finish the search once every probed node has responded or timed out.
        """
        if self._search is None:
            self._search = self._start_search()
        search = self._search
        for url in self._remaining_urls(search):
            search.probed_urls.add(url)
            if url not in self._in_flight_urls:
                self._next_probe_at = now + PROBE_INTERVAL_S
                return url
        if not self._awaits_probes(search, now):
            self._finish_search(search, now)
        return None

    def _awaits_probes(self, search: _Search, now: float) -> bool:
        # A node that hangs has a long timeout, which must not delay the switch to another node.
        wait_s = math.inf if search.best is None else RESPONSE_TIMEOUT_S
        return any(
            url in search.probed_urls and url != self.source and now - sent_at <= wait_s
            for url, sent_at in self._in_flight_urls.items()
        )

    def _start_search(self) -> _Search:
        upstream = self._upstream
        if self._goal is SearchGoal.BETTER_POSITION:
            return _Search(self._better_position_urls()[::-1])
        urls = [upstream.source_url, *reversed(self._preferred_urls())]
        if self._goal is SearchGoal.FREE_SLOT and upstream.name != self._leader:
            urls += self._shuffled(upstream.replica_urls)
        return _Search(urls)

    def _remaining_urls(self, search: _Search) -> list[str]:
        """Return the URLs that the search has not probed yet, in order of priority."""
        probes_replicas = (
            len(search.probed_urls) < PROBES_MAX and search.unready_count < UNREADY_CANDIDATES_MAX
        )
        urls = search.urls[::-1] if probes_replicas else []
        if self._goal is not SearchGoal.BETTER_POSITION:
            urls = self._with_fallback_urls(urls, search, probes_replicas=probes_replicas)
        excluded = {*search.probed_urls, "", self._url, self.source}
        return [url for url in urls if url not in excluded]

    def _with_fallback_urls(
        self, urls: list[str], search: _Search, *, probes_replicas: bool
    ) -> list[str]:
        """Return `urls` followed by the members and other fallbacks, with the leader last."""
        members = self._members or self._get_info().members
        leader_url = members.get(self._leader)
        member_urls = self._shuffled(list(members.values()))
        urls = [url for url in urls + member_urls if url != leader_url]
        if self._goal is SearchGoal.FREE_SLOT and probes_replicas:
            urls += self._upstream.replica_urls
        if not search.skip_leader:
            # Include the `--follow` URLs, which may be this replica's only route to the leader.
            urls += [*self._names_by_follow_url, leader_url or ""]
        return urls

    def _on_probe_response(
        self, search: _Search, url: str, response: ReportResponse, now: float
    ) -> None:
        if self._name in response.path:  # The node is this replica or one of its descendants.
            return
        if response.problem:
            if response.path:  # Only replicas have a path.
                search.unready_count += 1
                return
        elif response.name != self._leader:
            search.skip_leader = True
        self._queue_redirects(search, response)
        self._evaluate_candidate(search, url, response, now)

    def _queue_redirects(self, search: _Search, response: ReportResponse) -> None:
        """Extend the search with the replicas suggested by a node that has no free slots."""
        if self._goal is SearchGoal.BETTER_POSITION and not (
            self._should_return_to_preferred() and self._is_in_preferred_subtree(response)
        ):
            return
        urls = self._shuffled(response.replica_urls)
        if response.name == self._leader:
            # Probe the leader's replicas last, because they are about to switch sources themselves.
            search.urls = urls + search.urls
        else:
            search.urls = search.urls + urls

    def _evaluate_candidate(
        self, search: _Search, url: str, response: ReportResponse, now: float
    ) -> None:
        """Switch to the candidate if it has no penalties. Otherwise, track the best candidate."""
        since_failure_s = now - self._failed_at_by_url.get(url, -math.inf)
        drawbacks = self._drawbacks_of(response)._replace(
            has_failed=since_failure_s < FAILURE_PENALTY_S,
            is_missing_entries=0 < self._get_info().applied_index < response.first_index - 1,
            belongs_downstream=self._url in response.follow,
        )
        if since_failure_s < BACKOFF_S or not self._is_improvement(drawbacks):
            return
        if not self._has_higher_sequence(response):
            search.unready_count += 1
            search.found_low_sequence = True
            self._is_sequence_frozen = True
        elif not any(drawbacks):
            self._switch_to(url, response, now)
        elif search.best is None or drawbacks <= search.best.drawbacks:
            # In a tie, prefer the later candidate because it is farther from the members.
            search.best = _Candidate(drawbacks, url, response)

    def _drawbacks_of(self, response: ReportResponse) -> Drawbacks:
        """Evaluate the penalties that apply to both the current source and candidate sources."""
        is_full = not response.has_slot
        return Drawbacks(
            is_partitioned=not response.member,
            has_failed=False,
            has_problem=bool(response.problem),
            is_missing_entries=False,
            belongs_downstream=False,
            is_full=is_full,
            is_full_leader=is_full and response.name == self._leader,
        )

    def _is_improvement(self, drawbacks: Drawbacks) -> bool:
        if not self._has_responsive_source:
            return True
        if not self._upstream.problem and self._get_info().has_lock_holders:
            return False  # A switch would release the locks, possibly in the middle of a payment.
        return not any(drawbacks) or drawbacks < self._drawbacks_of(self._upstream)

    def _finish_search(self, search: _Search, now: float) -> None:
        """Switch to the best available candidate, or schedule another search."""
        wait_s = SLOT_TIMEOUT_S if self._get_info().applied_index else FIRST_SLOT_TIMEOUT_S
        should_wait = search.unready_count > 0 and now - self._goal_since < wait_s
        if search.best is not None and not should_wait:
            drawbacks, url, response = search.best
            if self._has_higher_sequence(response) and self._is_improvement(drawbacks):
                self._switch_to(url, response, now)
                return
        self._schedule_next_search(search, now)

    def _schedule_next_search(self, search: _Search, now: float) -> None:
        self._search = None
        self._is_sequence_frozen = search.found_low_sequence
        backoff_s = BACKOFF_S if search.found_low_sequence else self._backoff_s
        self._next_probe_at = now + backoff_s * self._rng.uniform(0.5, 1.0)
        backoff_max_s = BACKOFF_MAX_S if self._has_responsive_source else URGENT_BACKOFF_MAX_S
        self._backoff_s = min(2 * backoff_s, backoff_max_s)

    def _shuffled(self, urls: Sequence[str]) -> list[str]:
        return self._rng.sample(sorted(urls), len(urls))
