"""Tests of which problem a node reports first, and what each problem blocks."""

from __future__ import annotations

import pytest

from raftdjango.node.problems import Blocks, ProblemKind, Problems


def having(*kinds: ProblemKind) -> Problems:
    problems = Problems("n1", "default")
    for kind in kinds:
        problems[kind] = kind.name
    return problems


def test_most_severe_problem_is_reported_regardless_of_order():
    most_severe_first = [
        ProblemKind.DISK_FULL,
        ProblemKind.DAMAGED,
        ProblemKind.DIFFERS,
        ProblemKind.NO_LEADER,
        ProblemKind.BEHIND,
    ]
    problems = having(*reversed(most_severe_first))
    for kind in most_severe_first:
        assert problems.first(Blocks.READINESS) == problems.record(kind, kind.name)
        problems[kind] = ""
    assert problems.first(Blocks.READINESS) is None
    assert problems.blocking(Blocks.READINESS) == ""


def test_more_severe_problem_hides_others_only_for_what_it_blocks():
    problems = having(ProblemKind.DISK_FULL, ProblemKind.SUSPECT)
    assert problems.blocking(Blocks.SNAPSHOTS) == "SUSPECT"
    assert problems.blocking(Blocks.SNAPSHOTS | Blocks.APPLYING) == "DISK_FULL"


@pytest.mark.parametrize(
    "kind",
    [
        ProblemKind.DAMAGED,
        ProblemKind.MAY_BE_DAMAGED,
        ProblemKind.DIFFERS,
        ProblemKind.RESYNCING,
        ProblemKind.CANNOT_FOLLOW,
    ],
)
def test_rows_that_may_be_wrong_reach_nobody(kind):
    for use in (Blocks.READINESS, Blocks.READS, Blocks.SNAPSHOTS, Blocks.ARCHIVE, Blocks.FEEDING):
        assert having(kind).blocking(use)


@pytest.mark.parametrize(
    ("kind", "blocked"),
    [
        (ProblemKind.NO_LEADER, "READINESS"),
        (ProblemKind.BEHIND, "READINESS"),
        (ProblemKind.SUSPECT, "SNAPSHOTS ARCHIVE"),
        (ProblemKind.YIELDS, "READINESS READS WRITES ARCHIVE"),
        # All nodes may have these problems at once, and the site must still serve pages.
        (ProblemKind.DISK_FULL, "READINESS SERVICE APPLYING FEEDING"),
        (ProblemKind.STOPPED_APPLYING, "READINESS SERVICE APPLYING FEEDING"),
        (ProblemKind.DISK_LOW, ""),
    ],
)
def test_a_problem_blocks_no_more_than_it_must(kind, blocked):
    assert [use.name for use in Blocks if having(kind).blocking(use)] == blocked.split()


def test_warnings_are_the_problems_that_block_nothing():
    problems = having(
        ProblemKind.UNREACHED, ProblemKind.BEHIND, ProblemKind.SUSPECT, ProblemKind.DISK_LOW
    )
    assert [problem.kind for problem in problems.warnings()] == [
        ProblemKind.DISK_LOW,
        ProblemKind.UNREACHED,
    ]


def test_watch_is_evaluated_each_time_and_ranked_by_kind():
    problems = having(ProblemKind.BEHIND)
    texts = ["no leader"]
    problems.watch(ProblemKind.NO_LEADER, lambda: texts[-1])
    assert problems[ProblemKind.NO_LEADER] == problems.blocking(Blocks.READINESS) == "no leader"
    texts.append("")
    assert (problems[ProblemKind.NO_LEADER], problems.blocking(Blocks.READINESS)) == ("", "BEHIND")


def test_snapshot_and_archive_checks_run_no_write_path_watch():
    problems = Problems("n1", "default")
    for kind in (
        ProblemKind.NO_LEADER,
        ProblemKind.BEHIND,
        ProblemKind.DISK_HANGS,
        ProblemKind.STUCK_ENTRY,
    ):
        problems.watch(kind, lambda: pytest.fail("only the event loop may ask this"))
    assert problems.blocking(Blocks.SNAPSHOTS | Blocks.ARCHIVE) == ""


def test_a_node_leaves_service_once_for_each_new_reason():
    problems = Problems("n1", "default")
    left = []
    problems.on_leaving_service = lambda problem: left.append(
        (problem, problems.blocking(Blocks.SERVICE))
    )
    problems[ProblemKind.BEHIND] = "behind"
    for text in ("", "checked", "checked", "damaged", "", ""):
        problems[ProblemKind.DAMAGED] = text
    assert left == [
        (problems.record(ProblemKind.DAMAGED, text), text) for text in ("checked", "damaged")
    ]
