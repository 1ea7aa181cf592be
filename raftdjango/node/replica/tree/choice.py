"""Chooses the node that a replica follows, its source. This has no socket and reads no clock.

A replica reports to its source once a second, and the answer says how that source is. While it has
a reason to move, it searches: it sends the same report to other nodes, one after the other, and
follows its present source meanwhile.

No cycle can form. Members put a rising number, the stamp, into their answers. A replica follows
only a node whose stamp is above its own, and then takes that stamp less one. Stamps never fall, so
all replicas beneath it have lower stamps than it has, and it will follow none of them, however old
its knowledge of the tree is. Babel avoids routing loops in a like way (RFC 8966, section 2.4).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.replica.tree.branches import add_branches
from raftdjango.node.replica.tree.slots import PLACES, REPORT_S, Places, read_report
from raftdjango.node.status.condition import LAG_ENTRIES_MAX, ApplyDelay
from raftdjango.wire.tree_pb2 import Report, ReportResponse

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from random import Random

    from raftdjango.wire.status import ReplicaStatus

PATIENCE_S = 3.0
"""For how long a source may have a problem, per step from the member down to this replica.

So the top of a branch moves first, and the others come along without moving.
"""
NEXT_ASK_S = 0.25
"""A search asks the next node after this time, even if the last one has not answered yet."""
ASKS_MAX, UNREADY_MAX = 24, 3
"""A search asks no further replica after so many nodes, or so many that cannot be followed yet."""
PAUSE_S, URGENT_PAUSE_MAX_S, PAUSE_MAX_S = 1.0, 4.0, 16.0
"""The pause after a search that failed. It doubles, to less for a replica without a source."""
PLACE_WAIT_S, FIRST_PLACE_WAIT_S = 5.0, 300.0
"""For how long a replica waits for others that may soon feed it, before it crowds a full node.

It waits longer while it has no database, since those that started with it fetch theirs first.
"""
AVOID_S = 30.0
"""For how long a node whose feed has failed is taken only if there is no other."""
PROBLEM_MAX = 200


class Facts(NamedTuple):
    """What a replica knows of itself."""

    applied_index: int
    """0 while it has no database."""
    first_index: int
    """The first entry that it can give to others."""
    problem: str
    """Why it cannot feed others, as words that follow its name, or ""."""
    members: Mapping[str, str]
    """The URLs of the members by name, to ask until a node has named them."""


class Flaws(NamedTuple):
    """What speaks against a source, the gravest first. The smaller of two is the better source."""

    is_cut_off: bool
    has_failed: bool
    has_problem: bool
    lacks_entries: bool
    belongs_beneath: bool
    """It was told to follow this replica, and could not if this replica followed it."""
    is_full: bool
    is_full_leader: bool


class Aim(Enum):
    """Why a replica searches."""

    FEED = auto()
    """It has no source, or one that is silent or has had a problem for too long."""
    PLACE = auto()
    """Its source is full, or is the leader."""
    NEARER = auto()
    """It could be beneath a node that it was told to follow, or one step nearer to the top."""


@dataclass(slots=True)
class _Search:
    """One pass over the nodes that might be a better source."""

    urls: list[str]
    """Those to ask next, the first one last."""
    asked: set[str] = field(default_factory=set)
    best: tuple[Flaws, str, ReportResponse] | None = None
    spares_leader: bool = False
    """Whether another node has answered that is up to date."""
    unready: int = 0
    """How many replicas have answered that cannot be followed yet."""
    met_low_stamp: bool = False


class Choice:
    """One replica's place in the tree of one group. Times are monotonic seconds.

    Its driver calls `step` at `wake_at` and after each call of an `on_` method. It sends the reports
    that `step` returns, and calls `on_answer` or `on_silence` once for each.
    """

    def __init__(
        self, name: str, url: str, follow: Sequence[str], facts: Callable[[], Facts], rng: Random
    ) -> None:
        """`url` is where other replicas reach this one, or "" if they cannot."""
        self._name, self._url, self._facts, self._rng = name, url, facts, rng
        self._follow = dict.fromkeys(follow, "")
        """The URLs that it was told to follow, with the names that have answered there."""
        self._places = Places()
        self.source: str | None = None
        self._answer = ReportResponse()
        """The last answer of the source, or of the former one."""
        self._is_silent = False
        self._sound_at = 0.0
        """When the source last had no problem, or became the source."""
        self._patience_s = PATIENCE_S
        self._stamp = 0
        self._holds_stamp = False
        """Whether the stamp stays as it is, so that the stamp of a better source can pass it."""
        self._leader = ""
        self._members: Mapping[str, str] = {}
        self._commit_index = self._lag = 0
        self._lateness = ApplyDelay()
        self._is_behind = True
        self._failed_at: dict[str, float] = {}
        self._unanswered: set[str] = set()
        self._aim: Aim | None = None
        self._search: _Search | None = None
        self._pause_s = PAUSE_S
        self._aim_since = self._report_at = self._ask_at = self.wake_at = 0.0

    # -- what the driver calls -----------------------------------------------------------------

    def step(self, now: float) -> list[tuple[str, bytes]]:
        """Return the reports that are due, each with the URL to which it goes."""
        if (aim := self._find_aim(now)) is not self._aim:
            self._aim_at(aim, now)
        urls = []
        if self._aim and now >= self._ask_at and (url := self._go_on_searching(now)):
            urls.append(url)
        if self.source and now >= self._report_at and self.source not in self._unanswered:
            self._report_at = now + REPORT_S
            urls.append(self.source)
        self._unanswered.update(urls)
        times = (self._report_at, self._ask_at, now + REPORT_S)
        self.wake_at = min(each for each in times if each > now)
        return [(url, self._report(url, now)) for url in urls]

    def on_answer(self, url: str, answer: ReportResponse, now: float) -> None:
        """Take the answer to a report."""
        self._unanswered.discard(url)
        if url in self._follow:
            self._follow[url] = answer.name
        if answer.members and (not answer.problem or not self._members):
            self._leader, self._members = answer.leader, answer.members
        if url == self.source:
            if self._is_above(answer):
                self._hear_source(answer, now)
            else:  # It has restarted.
                self.source = None
        elif self._search and url in self._search.asked:
            self._ask_at = now
            self._consider(self._search, url, answer, now)

    def on_silence(self, url: str, now: float) -> None:
        """Note that a report has failed, or has had no answer for `ANSWER_S`."""
        self._unanswered.discard(url)
        if url == self.source:
            # It stays the source until there is another, since a copy may be on its way.
            self._is_silent = True
        elif self._search:
            self._ask_at = now

    def on_failed(self, url: str, now: float) -> None:
        """Leave a source that fails to give entries or a copy, although it may answer reports."""
        recent = {each: at for each, at in self._failed_at.items() if now - at < AVOID_S}
        self._failed_at = recent | {url: now}
        if url == self.source:
            self.source = None

    def answer(self, data: bytes, now: float) -> bytes:
        """Answer another replica's report. Raise `ValueError` if it is none."""
        report, facts, above = read_report(data), self._facts(), self._answer
        answer = ReportResponse(
            name=self._name,
            stamp=self._stamp,
            problem=self.problem,
            member=above.member if self._hears_source else "",
            path=[*above.path, self._name] if self.source else [self._name],
            commit_index=max(self._commit_index, facts.applied_index),
            first_index=facts.first_index,
            leader=self._leader,
            members=self._members,
            follow=self._follow,
            source_url=self.source,
        )
        self._places.complete(answer, report, PLACES, now, above if self._hears_source else None)
        return answer.SerializeToString()

    # -- what the replica knows ----------------------------------------------------------------

    @property
    def problem(self) -> str:
        """Why this replica is not up to date, as words that follow its name, or ""."""
        if not self._hears_source:
            return "has no source"
        if problem := self._facts().problem:
            return problem[:PROBLEM_MAX]
        if self._answer.problem:
            return "has a source that is not up to date"
        return "is behind" if self._is_behind else ""

    def status(self, now: float, last_failure: str = "") -> ReplicaStatus:
        """Return `replica` of the status."""
        above = self._answer if self._hears_source else ReportResponse()
        return {
            "source": above.name or None,
            "source_address": self.source if self._hears_source else None,
            "path": [name for name in (above.member, *above.path) if name],
            "lag": self._lag if self._hears_source else None,
            "problem": self.problem,
            "replicas": sum(1 + each.replicas for each in self._places.branches(now)),
            "last_failure": "" if above.name else last_failure,
        }

    @property
    def _hears_source(self) -> bool:
        return self.source is not None and not self._is_silent

    def _report(self, url: str, now: float) -> bytes:
        report = Report(stamp=self._stamp, follows=url == self.source)
        branch = report.branch
        branch.name, branch.url = self._name, self._url
        branch.lag, branch.problem = self._lag, self.problem
        add_branches(branch, self._places.branches(now))
        return report.SerializeToString()

    # -- the source ----------------------------------------------------------------------------

    def _is_above(self, answer: ReportResponse) -> bool:
        """Return whether the node that has answered is certainly not beneath this one."""
        return answer.stamp > self._stamp

    def _move_to(self, url: str, answer: ReportResponse, now: float) -> None:
        self.source, self._sound_at, self._report_at = url, now, now
        self._aim_at(None, now)
        self._hear_source(answer, now)

    def _hear_source(self, answer: ReportResponse, now: float) -> None:
        if not self._answer.problem or answer.name != self._answer.name:
            # A source that moves up to end its problem must not lose the time to catch up by that.
            self._patience_s = PATIENCE_S * (1 + len(answer.path))
        self._answer, self._is_silent = answer, False
        if not self._holds_stamp:
            self._stamp = answer.stamp - 1
        if not answer.problem:
            self._sound_at = now
        applied_index = self._facts().applied_index
        self._commit_index = answer.commit_index
        self._lag = max(0, answer.commit_index - applied_index)
        is_late = self._lateness.is_late(now, answer.commit_index, applied_index)
        self._is_behind = is_late or (self._is_behind and self._lag > LAG_ENTRIES_MAX)

    # -- when to search ------------------------------------------------------------------------

    def _find_aim(self, now: float) -> Aim | None:
        above = self._answer
        if not self._hears_source:
            return Aim.FEED
        if above.problem:
            return Aim.FEED if now - self._sound_at >= self._patience_s else None
        if self._facts().problem:  # A move would end the copy that it fetches.
            return None
        if not above.has_slot:
            return Aim.PLACE
        return Aim.NEARER if self._nearer_urls() else None

    def _aim_at(self, aim: Aim | None, now: float) -> None:
        self._aim, self._search, self._holds_stamp = aim, None, False
        self._aim_since, self._ask_at, self._pause_s = now, now, PAUSE_S

    def _nearer_urls(self) -> list[str]:
        above = self._answer
        urls = self._follow_urls() if self._should_return() else []
        if above.may_move_up and above.name not in self._follow.values():
            urls.append(above.source_url)
        return urls

    def _should_return(self) -> bool:
        """Return whether this replica should look for a node that it was told to follow."""
        # A source with the same wish takes its whole branch along.
        above = self._answer
        return not self._is_home(above) and self._follow.keys().isdisjoint(above.follow)

    def _is_home(self, answer: ReportResponse) -> bool:
        """Return whether a node is one that this replica was told to follow, or is beneath one."""
        return any(
            name and (name == answer.member or name in answer.path)
            for name in self._follow.values()
        )

    def _follow_urls(self) -> list[str]:
        leader_url = self._members.get(self._leader)
        return [
            url
            for url, name in self._follow.items()
            if url != leader_url and not (name and name == self._leader)
        ]

    # -- a search ------------------------------------------------------------------------------

    def _go_on_searching(self, now: float) -> str | None:
        """Return the next node to ask. End the search once all have answered or are silent."""
        search = self._search = self._search or self._begin_search()
        for url in self._candidates(search):
            search.asked.add(url)
            if url not in self._unanswered:
                self._ask_at = now + NEXT_ASK_S
                return url
        if (search.asked & self._unanswered) <= {self.source}:
            self._end_search(search, now)
        return None

    def _begin_search(self) -> _Search:
        above = self._answer
        if self._aim is Aim.NEARER:
            return _Search(self._nearer_urls()[::-1])
        urls = [above.source_url, *self._follow_urls()[::-1]]
        if self._aim is Aim.PLACE and above.name != self._leader:
            urls += self._shuffled(above.replica_urls)
        return _Search(urls)

    def _candidates(self, search: _Search) -> list[str]:
        """Return the nodes that the search has yet to ask, in their order."""
        asks_replicas = len(search.asked) < ASKS_MAX and search.unready < UNREADY_MAX
        urls = search.urls[::-1] if asks_replicas else []
        if self._aim is not Aim.NEARER:
            members = self._members or self._facts().members
            leader_url = members.get(self._leader)
            urls = [url for url in urls + self._shuffled([*members.values()]) if url != leader_url]
            if self._aim is Aim.PLACE and asks_replicas:
                urls += self._answer.replica_urls
            if not search.spares_leader:
                # The network may let this replica reach the leader by no other URL than it was told.
                urls += [*self._follow, leader_url or ""]
        skipped = {*search.asked, "", self._url, self.source}
        return [url for url in urls if url not in skipped]

    def _consider(self, search: _Search, url: str, answer: ReportResponse, now: float) -> None:
        if self._name in answer.path:
            return
        if answer.problem:
            if answer.path:
                search.unready += 1
                return
        elif answer.name != self._leader:
            search.spares_leader = True
        if self._aim is not Aim.NEARER or (self._should_return() and self._is_home(answer)):
            urls = self._shuffled(answer.replica_urls)
            # The leader's replicas come last, since they are about to leave it.
            search.urls = urls + search.urls if answer.name == self._leader else search.urls + urls
        failed_s = now - self._failed_at.get(url, -math.inf)
        flaws = self._flaws_of(answer)._replace(
            has_failed=failed_s < AVOID_S,
            lacks_entries=0 < self._facts().applied_index < answer.first_index - 1,
            belongs_beneath=self._url in answer.follow,
        )
        if failed_s < PAUSE_S or not self._is_better(flaws):
            return
        if not self._is_above(answer):
            search.unready += 1
            search.met_low_stamp = self._holds_stamp = True
        elif not any(flaws):
            self._move_to(url, answer, now)
        elif search.best is None or flaws <= search.best[0]:
            # Of equals the later is taken, since it is further from the members.
            search.best = flaws, url, answer

    def _flaws_of(self, answer: ReportResponse) -> Flaws:
        is_full = not answer.has_slot
        return Flaws(
            is_cut_off=not answer.member,
            has_failed=False,
            has_problem=bool(answer.problem),
            lacks_entries=False,
            belongs_beneath=False,
            is_full=is_full,
            is_full_leader=is_full and answer.name == self._leader,
        )

    def _is_better(self, flaws: Flaws) -> bool:
        return not any(flaws) or not self._hears_source or flaws < self._flaws_of(self._answer)

    def _end_search(self, search: _Search, now: float) -> None:
        """Take the best source that has flaws, or pause."""
        wait_s = PLACE_WAIT_S if self._facts().applied_index else FIRST_PLACE_WAIT_S
        if search.best and not (search.unready and now - self._aim_since < wait_s):
            flaws, url, answer = search.best
            if self._is_above(answer) and self._is_better(flaws):
                self._move_to(url, answer, now)
                return
        self._search, self._holds_stamp = None, search.met_low_stamp
        pause_s = PAUSE_S if search.met_low_stamp else self._pause_s
        self._ask_at = now + pause_s * self._rng.uniform(0.5, 1.0)
        self._pause_s = min(2 * pause_s, PAUSE_MAX_S if self._hears_source else URGENT_PAUSE_MAX_S)

    def _shuffled(self, urls: Sequence[str]) -> list[str]:
        return self._rng.sample(sorted(urls), len(urls))
