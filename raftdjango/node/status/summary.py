"""Decides how healthy a cluster is, and which of its problems the operator sees first.

The input is a status whose rows contain what each member has reported about itself. This module
adds the problems that no member can report, such as a member being down, and orders them all:

1. Problems that put data at risk, because any other advice could destroy the last copy of a write.
2. A split brain that this node has detected, for the same reason.
3. The reason why the cluster accepts no writes, or else an election in progress.
4. The remaining problems, member by member, starting with the member in the worst state.
5. Machines that have yet to join, if the cluster accepts writes.

The result is `health` in the status. `raftctl status`, its exit status, the admin page and the
metrics all display this result, and none of them judges the cluster itself.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.node.problems import Kind, Problem, Severity
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.wire.status import HealthStatus, MemberStatus, Status

SILENT = (MemberState.DOWN, MemberState.UNKNOWN)
SERVING = (MemberState.UP, MemberState.BEHIND)
SPLIT_BRAIN = (Kind.YIELDS, Kind.OTHER_CLUSTER)


def summarize(status: Status) -> HealthStatus:
    """Return the `health` of a status whose rows have the members' states and problems."""
    if not status["members"] or status.get("cluster_id") == "":
        reason = status.get("not_ready_reason") or "it is in no cluster yet"
        return down(f"{status['node']} is not ready: {reason}")
    return _Cluster(status).health()


def down(reason: str) -> HealthStatus:
    """Return the `health` of a cluster in which this machine knows of no running member."""
    return _unhealthy(Health.DOWN, 0, [Problem.create(Kind.NO_STATUS, reason)])


def of_replica(node: str, not_ready_reason: str, source: str) -> HealthStatus:
    """Return a replica's own `health`, which is all that it knows without asking a member."""
    if not_ready_reason:
        return down(f"{node} is not ready: {not_ready_reason}")
    return _healthy(0, f"{node} is a replica, and follows {source}.")


def _healthy(survives: int, text: str) -> HealthStatus:
    return {
        "state": Health.HEALTHY.value,
        "survives": survives,
        "summary": f"Healthy: {text}",
        "problems": [],
    }


def _unhealthy(state: Health, survives: int, problems: Sequence[Problem]) -> HealthStatus:
    first = problems[0]
    return {
        "state": state.value,
        "survives": survives,
        "summary": f"{state.capitalize()}: {first.text} {first.next_step}".rstrip(),
        "problems": [problem.to_health_json() for problem in problems],
    }


class _Cluster:
    """The cluster of one database, as one node's status describes it."""

    def __init__(self, status: Status) -> None:
        self._status = status
        self._database = status.get("group", "")
        self._members = status["members"]
        self._voters = [member for member in self._members if member.get("voter", True)]
        self._quorum = majority(len(self._voters))
        self._has_leader = any(
            member["role"] == "leader" and member["state"] not in SILENT for member in self._members
        )

    def health(self) -> HealthStatus:
        outage = self._outage()
        urgent, others = self._problems_of_members(can_commit=outage is None)
        if outage is not None:
            return _unhealthy(Health.READ_ONLY, 0, _without_repeats([*urgent, outage, *others]))

        election = [] if self._has_leader else [self._create(Kind.ELECTING)]
        # A replacement is not complete until the new machine has joined.
        expected = sorted(self._status.get("expected") or ())
        awaited = [self._create(Kind.AWAITED, name) for name in expected]
        problems = _without_repeats([*urgent, *election, *others, *awaited])

        voters_up = sum(member["state"] == MemberState.UP for member in self._voters)
        survives = max(0, voters_up - self._quorum)
        if problems:
            return _unhealthy(Health.DEGRADED, survives, problems)
        return _healthy(survives, self._describe_fault_tolerance(survives))

    def _describe_fault_tolerance(self, survives: int) -> str:
        if survives:
            machines = "machine" if survives == 1 else "machines"
            return f"survives the loss of {survives} more {machines}."
        if len(self._members) == 1:
            return "runs on one machine. It takes three to survive the loss of one."
        names = " or ".join(member["id"] for member in self._voters)
        return f"writes stop if {names} is lost. To survive that, three machines need a vote."

    def _create(self, kind: Kind, detail: str = "", *, machine: str | None = None) -> Problem:
        return Problem.create(kind, detail, machine=machine, database=self._database)

    def _reported_by(self, member: MemberStatus) -> list[Problem]:
        return [
            Problem.from_member_json(data, member["id"], self._database)
            for data in member["problems"]
        ]

    # -- Outages --------------------------------------------------------------------------------

    def _outage(self) -> Problem | None:
        """Return the reason why the cluster accepts no writes, or None if it does or soon will."""
        missing = [member["id"] for member in self._voters if member["state"] == MemberState.DOWN]
        running = len(self._voters) - len(missing)
        if running < self._quorum:
            return self._no_majority(missing)

        # A member whose disk hangs still answers heartbeats, so the leader stays in office although
        # it cannot commit anything.
        hung = [member["id"] for member in self._voters if _reason(member) is Kind.DISK_HANGS]
        if running - len(hung) < self._quorum:
            detail = f"{listed(hung)} cannot write to disk, and {self._describe_quorum()}"
            return self._create(Kind.DISKS_HANG, detail)

        if self._has_leader:
            is_serving = any(member["state"] in SERVING for member in self._members)
            return None if is_serving else self._likeliest_cause()
        if self._status.get("read_only"):
            return self._likeliest_cause() or self._create(Kind.NOT_ELECTED)
        return None

    def _no_majority(self, missing: Sequence[str]) -> Problem:
        verb = "are" if len(missing) > 1 else "is"
        detail = f"{listed(missing)} {verb} down or out of reach, and {self._describe_quorum()}"
        problem = self._create(Kind.NO_MAJORITY, detail)
        unresponsive = [member["id"] for member in self._voters if member.get("is_unresponsive")]
        if unresponsive:
            return replace(problem, next_step=f"{_check_load(unresponsive)} {problem.next_step}")
        return problem

    def _describe_quorum(self) -> str:
        return f"writes need {self._quorum} of the {len(self._voters)} members with a vote"

    def _likeliest_cause(self) -> Problem | None:
        """Return the reported problem that most likely explains an outage, if there is any.

        A problem that several members report identically, such as a stuck entry, is a likelier
        cause than a problem of one machine.
        """
        problems = [problem for member in self._members for problem in self._reported_by(member)]
        reports = Counter(problem.text for problem in problems)
        return max(problems, key=lambda problem: reports[problem.text], default=None)

    # -- Problems of individual members ---------------------------------------------------------

    def _problems_of_members(self, *, can_commit: bool) -> tuple[list[Problem], list[Problem]]:
        """Return the problems that must be shown first, and all others. The lists may overlap."""
        urgent = list(self._lost_writes())
        # A member with lost writes gets no other advice, such as to replace it.
        with_lost_writes = {problem.machine for problem in urgent}
        members = [member for member in self._members if member["id"] not in with_lost_writes]
        others = _without_repeats(
            problem
            for member in sorted(members, key=_member_rank)
            for problem in self._problems_of(member, can_commit=can_commit)
        )
        urgent += [problem for problem in others if problem.severity is Severity.DATA_AT_RISK]
        if self._status.get("other_cluster"):
            urgent += [problem for problem in others if problem.kind in SPLIT_BRAIN][:1]
        return urgent, others

    def _lost_writes(self) -> Iterator[Problem]:
        """Yield a problem for each member that may have writes which the cluster has lost."""
        node = self._status.get("node", "")
        # If this node has the lost writes, all other members differ from it through no fault of
        # their own.
        is_this_node_at_fault = any(
            member["id"] == node and _reason(member) is Kind.LOST_WRITES for member in self._members
        )
        other_history = () if is_this_node_at_fault else self._status.get("other_history", ())
        for member in self._members:
            if _reason(member) is Kind.LOST_WRITES:
                yield self._reported_by(member)[0]
            elif member["id"] in other_history:
                yield self._create(Kind.OTHER_HISTORY, node, machine=member["id"])

    def _problems_of(self, member: MemberStatus, *, can_commit: bool) -> Iterator[Problem]:
        """Yield what a member has reported, and what follows from its row in the status."""
        name = member["id"]
        state = member["state"]
        wanted_role = member.get("wanted")

        if state == MemberState.DOWN and wanted_role != "leaving":
            yield self._member_down(member, can_commit=can_commit)
        if state == MemberState.UNKNOWN and not member.get("is_unreached"):
            yield self._create(Kind.UNHEARD, machine=name)

        yield from self._reported_by(member)

        # The rows of these two kinds are worded for a node that explains why it is not ready.
        if _reason(member) is Kind.NO_LEADER and self._has_leader:
            yield replace(
                self._create(Kind.NO_LEADER, machine=name),
                text=f"{name} does not hear the leader.",
                next_step="If this lasts, check the network.",
            )
        if state == MemberState.BEHIND:
            yield replace(
                self._create(Kind.BEHIND, machine=name),
                text=f"{name} is behind.",
                next_step="If its lag does not fall, check its disk, processor and network.",
            )

        if wanted_role == "leaving":
            yield self._create(Kind.LEAVING, machine=name)
        if wanted_role == "voter" and not member.get("voter", True):
            yield self._create(Kind.AWAITS_VOTE, machine=name)

    def _member_down(self, member: MemberStatus, *, can_commit: bool) -> Problem:
        name = member["id"]
        problem = self._create(Kind.DOWN, machine=name)
        if member.get("is_unresponsive"):
            problem = replace(
                problem,
                text=f"{name} is not responding.",
                next_step=f"{_check_load([name])} If its raftnode is not running, start it.",
            )
        if not can_commit:  # Removing or replacing a member requires a commit.
            return problem
        subcommand = "remove" if member.get("wanted") == "observer" else "replace"
        last_resort = f"If the machine is gone for good: manage.py raftctl {subcommand} {name}."
        return replace(problem, next_step=f"{problem.next_step} {last_resort}")


def _reason(member: MemberStatus) -> Kind:
    """Return the kind of problem that keeps a member from being ready, or else `UNKNOWN`."""
    return Kind.from_code(member.get("reason_code", ""))


def _member_rank(member: MemberStatus) -> tuple[Severity, tuple[int, int], str]:
    """Return a sort key: members that are out of service by urgency, then the others by name."""
    severity = min(Severity.of_state(member["state"]), Severity.WARNING)
    return severity, _reason(member).rank, member["id"]


def _without_repeats(problems: Iterable[Problem]) -> list[Problem]:
    """Keep only the first of several problems that would be shown as the same sentence."""
    by_text: dict[str, Problem] = {}
    for problem in problems:
        by_text.setdefault(problem.text, problem)
    return list(by_text.values())


def _check_load(names: Sequence[str]) -> str:
    """Return the advice for members that may be running, although they do not respond."""
    verb = "are" if len(names) > 1 else "is"
    return f"Check whether {listed(names)} {verb} overloaded, paused or cut off from the network."


def listed(names: Sequence[str]) -> str:
    """Return names as "a, b and c"."""
    if len(names) == 1:
        return names[0]
    return f"{', '.join(names[:-1])} and {names[-1]}"
