"""Says in one sentence whether the cluster is healthy, or what is wrong and what to do next.

`raftctl status`, its exit code, the admin page and the metrics all show this result, and none of
them judges by itself.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.node.problems import DIFFERING, Kind, manual_entry, sentence
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.wire.status import (
        ClusterProblem,
        HealthStatus,
        MemberProblem,
        MemberStatus,
        Status,
    )

SILENT = (MemberState.DOWN, MemberState.UNKNOWN)
SERVING = (MemberState.UP, MemberState.BEHIND)
URGENCY = (MemberState.DIFFERS, MemberState.DOWN, MemberState.NOT_READY)
"""The problems of members in these states come first, in this order."""


class Cause(StrEnum):
    """The `code` of a problem that no member reports of itself. Those have that of their `Kind`."""

    OTHER_HISTORY = auto()
    NO_STATUS = auto()
    NO_MAJORITY = auto()
    DISKS_HANG = auto()
    NOT_ELECTED = auto()
    ELECTING = auto()
    DOWN = auto()
    UNHEARD = auto()
    LEAVING = auto()
    AWAITS_VOTE = auto()
    AWAITED = auto()


LOST = (Kind.LOST_WRITES.name.lower(), Kind.KEPT_WRITES.name.lower(), Cause.OTHER_HISTORY)
"""The codes of members that may have the last copy of a write."""
_GRAVEST = [
    *LOST,
    *(Cause.NO_STATUS, Cause.NO_MAJORITY, Cause.DISKS_HANG, Cause.NOT_ELECTED),
    *(kind.name.lower() for kind in DIFFERING),
    *(Cause.DOWN, Cause.ELECTING),
    *(kind.name.lower() for kind in Kind),
]


def gravity(code: str) -> int:
    """Return a number by which the graver of two problems sorts first."""
    return _GRAVEST.index(code) if code in _GRAVEST else len(_GRAVEST)


def summarize(status: Status) -> HealthStatus:
    """Return the `health` of a status whose members have their states and problems."""
    members = status["members"]
    if not members or status.get("cluster_id") == "":
        why = status.get("not_ready_reason") or "it is in no cluster yet"
        return down(f"{status['node']} is not ready: {why}")
    voters = [member for member in members if member.get("voter", True)]
    needed = majority(len(voters))
    survives = max(0, sum(member["state"] == MemberState.UP for member in voters) - needed)
    outage = _outage(status, voters, needed)
    # These come first, since any other advice could destroy the last copy of a write.
    lost = list(_lost_writes(status))
    others = [each for each in members if each["id"] not in {p["member"] for p in lost}]
    problems = _distinct(_problems(others, members, can_commit=outage is None))
    lost += [each for each in problems if each["code"] in LOST]
    if conflict := status.get("other_cluster"):
        lost += [each for each in problems if conflict in each["text"]][:1]
    if outage:
        return _health(Health.READ_ONLY, 0, _distinct([*lost, outage, *problems]))
    problems += map(_awaited, sorted(status.get("expected") or ()))
    if not _leaders(members):
        text = "The members are electing a leader, and writes wait."
        problems.insert(0, _problem(Cause.ELECTING, None, text))
    problems = _distinct([*lost, *problems])
    if problems:
        return _health(Health.DEGRADED, survives, problems)
    if survives:
        margin = f"survives the loss of {survives} more machine{'s' * (survives > 1)}."
    elif len(members) == 1:
        margin = "runs on one machine. It takes three to survive the loss of one."
    else:
        names = " or ".join(member["id"] for member in voters)
        margin = f"writes stop if {names} is lost. To survive that, three machines need a vote."
    return _health(Health.HEALTHY, survives, [], f"Healthy: {margin}")


def down(why: str) -> HealthStatus:
    """Return the `health` of a cluster of which this machine knows no running member."""
    return _health(Health.DOWN, 0, [_problem(Cause.NO_STATUS, None, sentence(why))])


def of_replica(node: str, not_ready_reason: str, source: str) -> HealthStatus:
    """Return the `health` that a replica knows without asking a member: its own."""
    if not_ready_reason:
        return down(f"{node} is not ready: {not_ready_reason}")
    return _health(Health.HEALTHY, 0, [], f"Healthy: {node} is a replica, and follows {source}.")


def _health(
    state: Health, survives: int, problems: list[ClusterProblem], summary: str = ""
) -> HealthStatus:
    if problems:
        first = problems[0]
        summary = f"{state.capitalize()}: {first['text']} {first['next_step']}".rstrip()
    return {"state": state.value, "survives": survives, "summary": summary, "problems": problems}


def _problem(
    cause: Cause | Kind, member: str | None, text: str, next_step: str = ""
) -> ClusterProblem:
    return _reported(member, {"code": cause.name.lower(), "text": text, "next_step": next_step})


def _reported(member: str | None, problem: MemberProblem) -> ClusterProblem:
    return {"member": member, **problem, "manual": manual_entry(problem["code"])}


def _has(member: MemberStatus, kind: Kind) -> bool:
    return member.get("reason_code") == kind.name.lower()


def _leaders(members: Sequence[MemberStatus]) -> list[MemberStatus]:
    return [each for each in members if each["role"] == "leader" and each["state"] not in SILENT]


def _outage(status: Status, voters: Sequence[MemberStatus], needed: int) -> ClusterProblem | None:
    """Return why the cluster cannot accept writes, or None if it can or soon will."""
    members = status["members"]
    lost = [member["id"] for member in voters if member["state"] == MemberState.DOWN]
    if len(voters) - len(lost) < needed:
        advice = (
            "Start the missing raftnodes, or mend the network. If those machines are gone for "
            "good: manage.py raftctl recover."
        )
        if unresponsive := [member["id"] for member in voters if member.get("is_unresponsive")]:
            advice = f"{_check_load(unresponsive)} {advice}"
        return _problem(
            Cause.NO_MAJORITY,
            None,
            f"{listed(lost)} {'are' if len(lost) > 1 else 'is'} down or out of reach, and writes "
            f"need {needed} of the {len(voters)} members with a vote.",
            advice,
        )
    # Such members answer heartbeats, so the leader stays although it can commit nothing.
    hung = [member["id"] for member in voters if _has(member, Kind.DISK_HANGS)]
    if len(voters) - len(lost) - len(hung) < needed:
        return _problem(
            Cause.DISKS_HANG,
            None,
            f"{listed(hung)} cannot write to disk, and writes need {needed} of the "
            f"{len(voters)} members with a vote.",
            "Check the disks.",
        )
    leaders = _leaders(members)
    is_unserved = leaders and not any(member["state"] in SERVING for member in members)
    has_failed = [member for member in members if member["problems"]]
    if not (is_unserved and has_failed) and (leaders or not status.get("read_only")):
        return None
    if not has_failed:
        return _problem(
            Cause.NOT_ELECTED, None, "No leader has been elected.", "Read the raftnodes' logs."
        )
    # What all members report, such as a stuck entry, is more likely the cause than what one does.
    causes = [(each["id"], problem) for each in has_failed for problem in each["problems"]]
    shared = [problem["text"] for _, problem in causes]
    name, cause = max(causes, key=lambda pair: shared.count(pair[1]["text"]))
    return _reported(name, cause)


def _lost_writes(status: Status) -> Iterator[ClusterProblem]:
    """Yield the problems of the members that have, or may have, writes which the cluster lacks."""
    node, members = status.get("node"), status["members"]
    is_outside = any(each["id"] == node and _has(each, Kind.LOST_WRITES) for each in members)
    for member in members:
        if _has(member, Kind.LOST_WRITES):
            yield _reported(member["id"], member["problems"][0])
        elif member["id"] in status.get("other_history", ()) and not is_outside:
            yield _problem(
                Cause.OTHER_HISTORY,
                member["id"],
                f"{member['id']} and {node} each have writes that the other lacks.",
                "Wipe neither. Start all raftnodes: the status then says how to save them.",
            )


def _problems(
    judged: Sequence[MemberStatus], members: Sequence[MemberStatus], *, can_commit: bool
) -> Iterator[ClusterProblem]:
    """Yield the problems of some of the members, the most urgent first."""

    def urgency(member: MemberStatus) -> tuple[int, int, str]:
        state, kind = member["state"], next((k for k in Kind if _has(member, k)), None)
        place = URGENCY.index(state) if state in URGENCY else len(URGENCY)
        return place, len(Kind) if kind is None else kind.value, member["id"]

    for member in sorted(judged, key=urgency):
        name = member["id"]
        if member["state"] == MemberState.DOWN:
            if member.get("wanted") != "leaving":
                yield _missing(member, can_commit=can_commit)
        elif member["state"] == MemberState.UNKNOWN and not member.get("is_unreached"):
            text = f"{name} has not been heard yet."
            yield _problem(Cause.UNHEARD, name, text, "Wait a few seconds.")
        yield from (_reported(name, problem) for problem in member["problems"])
        if _has(member, Kind.NO_LEADER) and _leaders(members):
            text = f"{name} does not hear the leader."
            yield _problem(Kind.NO_LEADER, name, text, "If this lasts, check the network.")
        if member["state"] == MemberState.BEHIND:
            advice = "If its lag does not fall, check its disk, processor and network."
            yield _problem(Kind.BEHIND, name, f"{name} is behind.", advice)
        if member.get("wanted") == "leaving":
            yield _problem(Cause.LEAVING, name, f"{name} is being removed.")
        elif member.get("wanted") == "voter" and not member.get("voter", True):
            text = f"{name} gets its vote as soon as it has caught up."
            yield _problem(Cause.AWAITS_VOTE, name, text)


def _missing(member: MemberStatus, *, can_commit: bool) -> ClusterProblem:
    """Return the problem of a member that is down. Changing the members takes a commit."""
    name = member["id"]
    if member.get("is_unresponsive"):
        text = f"{name} is not responding."
        advice = f"{_check_load([name])} If its raftnode is not running, start it."
    else:
        text = f"{name} is down."
        advice = "Start its raftnode."
    if can_commit:
        verb = "remove" if member.get("wanted") == "observer" else "replace"
        advice += f" If the machine is gone for good: manage.py raftctl {verb} {name}."
    return _problem(Cause.DOWN, name, text, advice)


def _check_load(names: Sequence[str]) -> str:
    """Return the advice for members that may be running, although they do not respond."""
    verb = "are" if len(names) > 1 else "is"
    return f"Check whether {listed(names)} {verb} overloaded, paused or cut off from the network."


def _awaited(name: str) -> ClusterProblem:
    """Return the problem of a machine that may join. A replacement is not over until it has."""
    advice = f"Start its raftnode. If it is not to come: manage.py raftctl remove {name}."
    return _problem(Cause.AWAITED, None, f"{name} has yet to join.", advice)


def _distinct(problems: Iterable[ClusterProblem]) -> list[ClusterProblem]:
    by_text: dict[str, ClusterProblem] = {}
    for problem in problems:
        by_text.setdefault(problem["text"], problem)
    return list(by_text.values())


def listed(names: Sequence[str]) -> str:
    """Return names as "a, b and c"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else names[0]
