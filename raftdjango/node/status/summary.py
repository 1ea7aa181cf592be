"""Decides how healthy a cluster is, and which of its problems the operator sees first.

The input is a status whose rows contain what each member has reported about itself. This module
adds the problems that no member can report, such as a member being down, and sets this order:

1. Problems that put data at risk, because any other advice could destroy the last copy of a write.
2. A split brain that this node has detected, for the same reason.
3. The reason why the cluster cannot accept writes, or otherwise an election in progress.
4. The remaining problems, member by member, starting with the member in the worst state.
5. Machines that have not joined yet, if the cluster accepts writes.

The result is `health` in the status. `raftctl status`, its exit status, the admin page and the
metrics all display this result, and none of them evaluates the cluster itself.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.conf import DEFAULT_URL
from raftdjango.formats.wire.status import Health, MemberState, health_label, healthy_status
from raftdjango.node.problems import Problem, ProblemKind, Severity, describe_not_ready
from raftdjango.utils.advice import (
    CONTAINER,
    OWN_TOOLS,
    instruction,
    reader,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.formats.wire.status import HealthStatus, MemberStatus, Status

SILENT_STATES = (MemberState.DOWN, MemberState.UNKNOWN)
SERVING_STATES = (MemberState.UP, MemberState.BEHIND)
SPLIT_BRAIN_KINDS = (ProblemKind.YIELDS, ProblemKind.OTHER_CLUSTER)
NOT_JOINED_KINDS = (ProblemKind.LEFT_OUT, ProblemKind.BEING_ADDED, ProblemKind.NOT_FORMED)
WRITE_DELAYING_KINDS = (ProblemKind.ELECTING, ProblemKind.STUCK_ENTRY)
ONCE_PER_CLUSTER_KINDS = (
    ProblemKind.MISSING_WRITES,
    ProblemKind.STUCK_ENTRY,
    ProblemKind.ARCHIVE_IS_SHARED,
    ProblemKind.ARCHIVE_HAS_THE_SITE,
)
"""All reports of such a kind describe the same problem, even if the members word it differently."""


def summarize(status: Status) -> HealthStatus:
    """Return the cluster's `health`, given a status with each member's state and problems."""
    if not status["members"] or status.get("cluster_id") == "":
        reason = status.get("not_ready_reason") or "The node has not joined a cluster yet."
        problem = Problem.create(ProblemKind.NO_STATUS, describe_not_ready(status["node"], reason))
        for member in status["members"]:
            if member["id"] == status["node"] and _reason_kind(member) in NOT_JOINED_KINDS:
                # The code selects the entry in the manual.
                problem = replace(problem, code=member["reason_code"])
        return _unhealthy(Health.DOWN, [problem])
    return _Cluster(status).health()


def down_health(reason: str) -> HealthStatus:
    """Return the `health` to report when no member is known to be running."""
    return _unhealthy(Health.DOWN, [Problem.create(ProblemKind.NO_STATUS, reason)])


def replica_health(
    node: str, not_ready_reason: str, source: str, warnings: Sequence[Problem] = ()
) -> HealthStatus:
    """Return a replica's own `health`. Only a member can report the health of the cluster."""
    if not_ready_reason:
        return down_health(describe_not_ready(node, not_ready_reason))
    if warnings:
        return _unhealthy(Health.DEGRADED, warnings)
    return healthy_status(f"{node} is a replica that follows {source}.")


def _unhealthy(
    state: Health, problems: Sequence[Problem], tolerated_failures: int = 0
) -> HealthStatus:
    first = problems[0]
    return {
        "state": state.value,
        "survives": tolerated_failures,
        "summary": f"{health_label(state)}: {first.text} {first.next_step}".rstrip(),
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
            member["role"] == "leader" and member["state"] not in SILENT_STATES
            for member in self._members
        )

    def health(self) -> HealthStatus:
        outage = self._outage()
        urgent, others = self._problems_of_members(can_commit=outage is None)
        if outage is not None:
            return _unhealthy(Health.READ_ONLY, _deduplicate([*urgent, outage, *others]))

        election = [] if self._has_leader else [self._create_problem(ProblemKind.ELECTING)]
        # A replacement is not complete until the new machine has joined.
        expected = sorted(self._status.get("expected") or ())
        awaited = [self._create_problem(ProblemKind.AWAITED, peer=name) for name in expected]
        problems = _deduplicate([*urgent, *election, *others, *awaited])

        voters_up = sum(member["state"] == MemberState.UP for member in self._voters)
        tolerated_failures = max(0, voters_up - self._quorum)
        if not problems:
            return healthy_status(
                self._describe_fault_tolerance(tolerated_failures), tolerated_failures
            )
        health = _unhealthy(Health.DEGRADED, problems, tolerated_failures)
        # Reassurance would distract from an urgent problem.
        if not urgent and self._is_accepting_writes(problems):
            health["impact"] = self._describe_impact(tolerated_failures)
        return health

    def _is_accepting_writes(self, problems: Sequence[Problem]) -> bool:
        """Return whether a degraded cluster is known to accept writes at this moment."""
        if any(problem.kind in WRITE_DELAYING_KINDS for problem in problems):
            return False
        reporting_count = sum(member["state"] not in SILENT_STATES for member in self._voters)
        return reporting_count >= self._quorum

    def _describe_impact(self, tolerated_failures: int) -> str:
        """Say that a degraded cluster accepts writes, and what the next failure would do."""
        if tolerated_failures:
            return f"Writes still work. {self._describe_fault_tolerance(tolerated_failures)}"
        running = self._labels(
            member for member in self._voters if member["state"] != MemberState.DOWN
        )
        if len(running) == self._quorum:
            return f"Writes still work, but they will stop if {' or '.join(running)} fails."
        # A voter that is running but not in sync may or may not be able to store new entries.
        return "Writes still work, but they may stop if another machine fails."

    def _describe_fault_tolerance(self, tolerated_failures: int) -> str:
        if tolerated_failures:
            machines = "machine" if tolerated_failures == 1 else "machines"
            return f"The cluster can survive the loss of {tolerated_failures} more {machines}."
        if len(self._members) == 1:
            if self._members[0].get("address") == DEFAULT_URL:  # Development has no NODES.
                return "The cluster runs on one machine."
            # After a recovery, the settings list the other machines already.
            deploy = f". Once the settings list them, {instruction('deploy')}"
            return (
                "The cluster runs on one machine, and does not yet survive the loss of that "
                "machine. For high availability, add two more machines"
                f"{deploy if reader().can_deploy else ''}."
            )
        names = " or ".join(member["id"] for member in self._voters)
        return (
            f"Writes will stop if {names} fails. At least three voters are required to survive "
            "a machine failure."
        )

    def _create_problem(
        self, kind: ProblemKind, detail: str = "", *, machine: str | None = None, peer: str = ""
    ) -> Problem:
        return Problem.create(kind, detail, machine=machine, peer=peer, database=self._database)

    def _is_replaced(self, member: MemberStatus) -> bool:
        """Return whether a leaving member shares its name with another member."""
        return member.get("wanted") == "leaving" and any(
            other is not member and other["id"] == member["id"] for other in self._members
        )

    def _label(self, member: MemberStatus) -> str:
        """Return a name that distinguishes a replaced member from its replacement."""
        return f"the former {member['id']}" if self._is_replaced(member) else member["id"]

    def _labels(self, members: Iterable[MemberStatus]) -> list[str]:
        return list(dict.fromkeys(map(self._label, sorted(members, key=self._is_replaced))))

    def _reported_by(self, member: MemberStatus) -> list[Problem]:
        return [
            Problem.from_member_json(data, member["id"], self._database)
            for data in member["problems"]
        ]

    # -- Outages --------------------------------------------------------------------------------

    def _outage(self) -> Problem | None:
        """Return the problem that prevents writes, or None if writes work or will resume soon."""
        if problem := self._lost_quorum():
            return problem
        if self._has_leader:
            is_serving = any(member["state"] in SERVING_STATES for member in self._members)
            return None if is_serving else self._likeliest_cause()
        if self._status.get("read_only"):
            return self._likeliest_cause() or self._create_problem(ProblemKind.NOT_ELECTED)
        return None

    def _lost_quorum(self) -> Problem | None:
        """Return a problem if too few voters are running and able to write to disk."""
        missing = [member for member in self._voters if member["state"] == MemberState.DOWN]
        running_count = len(self._voters) - len(missing)
        if running_count < self._quorum:
            return self._no_majority(self._labels(missing))

        # A member whose disk hangs still responds to heartbeats, so the leader keeps its role even
        # though it cannot commit anything.
        hung = [
            self._label(member)
            for member in self._voters
            if _reason_kind(member) is ProblemKind.DISK_HANGS
        ]
        if running_count - len(hung) < self._quorum:
            detail = f"{join_names(hung)} cannot write to disk. {self._describe_quorum()}"
            return self._create_problem(ProblemKind.DISKS_HANG, detail)
        return None

    def _no_majority(self, missing: Sequence[str]) -> Problem:
        verb = "are" if len(missing) > 1 else "is"
        detail = f"{join_names(missing)} {verb} down or unreachable. {self._describe_quorum()}"
        problem = self._create_problem(ProblemKind.NO_MAJORITY, detail)
        unresponsive = sorted(
            {member["id"] for member in self._voters if member.get("is_unresponsive")}
        )
        if unresponsive:
            return replace(
                problem, next_step=f"{_overload_advice(unresponsive)} {problem.next_step}"
            )
        return problem

    def _describe_quorum(self) -> str:
        return f"Reads and writes require {self._quorum} of the {len(self._voters)} voters."

    def _likeliest_cause(self) -> Problem | None:
        """Return the reported problem that most likely explains an outage, or None.

        An entry on which several members are stuck is a more likely cause than a problem that
        affects only one machine.
        """
        problems = [problem for member in self._members for problem in self._reported_by(member)]
        stuck = [problem for problem in problems if problem.kind is ProblemKind.STUCK_ENTRY]
        if len(stuck) > 1:
            return stuck[0]
        return problems[0] if problems else None

    # -- Problems of individual members ---------------------------------------------------------

    def _problems_of_members(self, *, can_commit: bool) -> tuple[list[Problem], list[Problem]]:
        """Return the urgent problems and the other problems. The two lists may overlap."""
        urgent = list(self._lost_writes())
        # Omit other advice for a member with lost writes, because replacing it would destroy data.
        machines_with_lost_writes = {problem.machine for problem in urgent}
        members = [
            member for member in self._members if member["id"] not in machines_with_lost_writes
        ]
        others = _deduplicate(
            problem
            for member in sorted(members, key=_member_rank)
            for problem in self._problems_of(member, can_commit=can_commit)
        )
        return urgent + self._select_urgent(others), others

    def _select_urgent(self, problems: Sequence[Problem]) -> list[Problem]:
        """Return the problems that put data at risk, followed by any detected split brain."""
        urgent = [problem for problem in problems if problem.severity is Severity.DATA_AT_RISK]
        if self._status.get("other_cluster"):
            urgent += [problem for problem in problems if problem.kind in SPLIT_BRAIN_KINDS][:1]
        return urgent

    def _lost_writes(self) -> Iterator[Problem]:
        """Yield a problem for each member that may hold writes missing from the cluster."""
        node = self._status.get("node", "")
        # If the lost writes are on this node, every other member appears to have a different
        # history. Those members must not be reported as faulty.
        is_this_node_at_fault = any(
            member["id"] == node and _reason_kind(member) is ProblemKind.LOST_WRITES
            for member in self._members
        )
        other_history = () if is_this_node_at_fault else self._status.get("other_history", ())
        for member in self._members:
            if _reason_kind(member) is ProblemKind.LOST_WRITES:
                yield self._reported_by(member)[0]
            elif member["id"] in other_history:
                yield self._create_problem(
                    ProblemKind.OTHER_HISTORY, machine=member["id"], peer=node
                )

    def _problems_of(self, member: MemberStatus, *, can_commit: bool) -> Iterator[Problem]:
        """Yield the problems that a member has reported or that its status row implies."""
        name = member["id"]
        state = member["state"]
        wanted_role = member.get("wanted")

        if self._is_replaced(member):
            # Any other problem would be mistaken for a problem of the replacement.
            problem = self._create_problem(ProblemKind.LEAVING, machine=name)
            yield replace(problem, text=f"The former {name} is being removed.")
            return
        if state == MemberState.DOWN and wanted_role != "leaving":
            yield self._member_down(member, can_commit=can_commit)
        if state == MemberState.UNKNOWN and not member.get("is_unreached"):
            yield self._create_problem(ProblemKind.UNHEARD, machine=name)

        yield from self._reported_by(member)
        yield from self._replication_problems(member)

        if wanted_role == "leaving":
            yield self._leaving(member)
        if _awaits_vote(member):
            yield self._awaiting_vote(name, can_commit=can_commit)

    def _leaving(self, member: MemberStatus) -> Problem:
        """Describe a removal, including any promotion that it is waiting for."""
        name = member["id"]
        problem = self._create_problem(ProblemKind.LEAVING, machine=name)
        incoming = self._labels(filter(_awaits_vote, self._members))
        if not incoming or member not in self._voters or member["state"] in SILENT_STATES:
            return problem
        text = f"{name} will be removed as soon as {join_names(incoming)} can vote."
        if self._has_majority_without_leaving_voters():
            next_step = f"To remove {name} without waiting, stop its raftnode."
        else:
            next_step = f"Keep {name} running until then, because writes may stop without it."
        return replace(problem, text=text, next_step=next_step)

    def _has_majority_without_leaving_voters(self) -> bool:
        staying = [member for member in self._voters if member.get("wanted") != "leaving"]
        return sum(member["state"] == MemberState.UP for member in staying) >= self._quorum

    def _awaiting_vote(self, name: str, *, can_commit: bool) -> Problem:
        """Describe a promotion, including any missing voter that it is waiting for."""
        problem = self._create_problem(ProblemKind.AWAITS_VOTE, machine=name)
        staying = [member for member in self._voters if member.get("wanted") != "leaving"]
        down = [member["id"] for member in staying if member["state"] == MemberState.DOWN]
        # The leader applies the same rule (see `members/changes.py`).
        is_safe = len(staying) - len(down) >= majority(len(staying) + 1)
        if is_safe or not down or not can_commit:
            return problem
        return replace(
            problem,
            text=f"{name} will not become a voter while {down[0]} is down.",
            next_step=f"If {name} is meant to replace {down[0]}, {instruction('remove', down[0])}.",
        )

    def _replication_problems(self, member: MemberStatus) -> Iterator[Problem]:
        """Yield a problem if a member has lost contact with the leader or is behind.

        The default templates for `NO_LEADER` and `BEHIND` say that the node is not ready, so this
        method overrides them.
        """
        name = member["id"]
        if _reason_kind(member) is ProblemKind.NO_LEADER and self._has_leader:
            yield replace(
                self._create_problem(ProblemKind.NO_LEADER, machine=name),
                text=f"{name} has no contact with the leader.",
                next_step="If the problem persists, check the network.",
            )
        if member["state"] == MemberState.BEHIND:
            yield replace(
                self._create_problem(ProblemKind.BEHIND, machine=name),
                text=f"{name} is behind.",
                next_step="If the lag does not decrease, check the machine's disk, CPU and "
                "network.",
            )

    def _member_down(self, member: MemberStatus, *, can_commit: bool) -> Problem:
        name = member["id"]
        problem = self._create_problem(ProblemKind.DOWN, machine=name)
        if member.get("is_unresponsive"):
            problem = replace(
                problem,
                text=f"{name} is not responding.",
                next_step=f"{_overload_advice([name])} If its raftnode is not running, start it.",
            )
        if not can_commit:  # Removing or replacing a member requires a commit.
            return problem
        return replace(problem, next_step=f"{problem.next_step} {_lost_machine_advice(member)}")


def _lost_machine_advice(member: MemberStatus) -> str:
    if member.get("wanted") == "observer":
        step = instruction("remove", member["id"])
    elif reader() is OWN_TOOLS:
        step = instruction("replace", member["id"])
    elif reader() is CONTAINER:
        step = "start its container with an empty volume"
    else:
        step = f"replace it with an empty machine and {instruction('deploy')}"
    return f"If the machine is permanently lost, {step}."


def _awaits_vote(member: MemberStatus) -> bool:
    return member.get("wanted") == "voter" and not member.get("voter", True)


def _reason_kind(member: MemberStatus) -> ProblemKind:
    """Return the kind of problem that blocks a member's readiness, or `UNKNOWN`."""
    return ProblemKind.from_code(member.get("reason_code", ""))


def _member_rank(member: MemberStatus) -> tuple[Severity, tuple[int, int], str]:
    """Return a sort key that orders unhealthy members by urgency, and then all others by name."""
    severity = min(Severity.of_state(member["state"]), Severity.WARNING)
    return severity, _reason_kind(member).rank, member["id"]


def _deduplicate(problems: Iterable[Problem]) -> list[Problem]:
    """Return the problems without duplicates, keeping the first occurrence of each."""
    problem_by_key: dict[str, Problem] = {}
    for problem in problems:
        key = problem.code if problem.kind in ONCE_PER_CLUSTER_KINDS else problem.text
        problem_by_key.setdefault(key, problem)
    return list(problem_by_key.values())


def _overload_advice(names: Sequence[str]) -> str:
    """Return the advice for members that may be running but are not responding."""
    verb = "are" if len(names) > 1 else "is"
    return f"Check whether {join_names(names)} {verb} overloaded, paused or unreachable."


def join_names(names: Sequence[str]) -> str:
    """Join the names in the form "a, b and c"."""
    if len(names) == 1:
        return names[0]
    return f"{', '.join(names[:-1])} and {names[-1]}"
