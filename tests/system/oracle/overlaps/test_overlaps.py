"""Tests that transactions succeed on the cluster if they succeed on stock SQLite.

Further tests check that the oracle detects violations of this rule.
"""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from itertools import cycle, islice

import pytest

from tests.support.harness import STEADY, Cluster
from tests.system.oracle.overlaps.judge import ALIASES, Judge, YieldJudge

pytestmark = pytest.mark.cluster

MODES = [None, "DEFERRED", "IMMEDIATE", "KEEP_LOCK"]
ROUND_S = 3
ROUNDS_MAX = 60
ROUNDS = int(os.environ.get("ORACLE_ROUNDS", len(MODES)))
THREADS = int(os.environ.get("ORACLE_THREADS", 8))


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    """Run one round. Return the violations and the counts of outcomes."""
    directory = tmp_path_factory.mktemp("overlaps")
    settings = "tests.system.oracle.overlaps.settings"
    with Cluster(directory, COMMIT_TIMEOUT_S=60, django_settings=settings, **STEADY) as cluster:
        cluster.start()
        cluster.leader()
        workers = [cluster.worker(name) for name in [*cluster.names] * 2]
        workers[0].call("create")

        def play(mode, *, with_yields=False, threads=1, yields_early=False):
            stock_mode = mode
            extra = {"KEEP_LOCK": mode == "KEEP_LOCK"}
            if mode == "KEEP_LOCK":
                mode = None
                stock_mode = "IMMEDIATE"
            seed = random.randrange(1_000_000)
            before = workers[0].call("cells")
            until = time.monotonic() + ROUND_S
            active = workers if threads == 1 else workers[:2]
            for number, worker in enumerate(active):
                worker.begin(
                    "work",
                    f"{seed}/{number}",
                    mode,
                    ALIASES[seed % 2],
                    with_yields,
                    extra,
                    threads,
                    until,
                    yields_early,
                )
            programs = []
            findings = []
            for worker in active:
                own_programs, own_findings = worker.result()
                programs += own_programs
                findings += own_findings
            after = workers[0].call("cells")
            arguments = directory / "stock.sqlite3", stock_mode, programs, before, after
            if with_yields:
                judge = YieldJudge(*arguments, receipts=workers[0].call("receipts"))
            else:
                judge = Judge(*arguments)
            return [*findings, *judge.find_wrong()], judge.counts

        yield play


def test_transactions_fail_only_if_they_also_fail_on_sqlite(play):
    counts = Counter()
    for number, mode in enumerate(islice(cycle(MODES), ROUNDS + ROUNDS_MAX), 1):
        wrong, ended = play(mode)
        assert not wrong, f"With the mode {mode}:\n" + "\n".join(wrong)
        counts += ended
        if number >= ROUNDS and counts["committed"] and counts["fails on SQLite too"]:
            return
    pytest.fail(f"Too little has happened: {counts}")


def test_transactions_that_yield_in_two_databases_stay_serializable(play):
    counts = Counter()
    for number in range(1, ROUNDS + ROUNDS_MAX):
        mode = random.choice(MODES)
        wrong, ended = play(mode, with_yields=True)
        assert not wrong, f"With the mode {mode}:\n" + "\n".join(wrong)
        counts += ended
        if number >= ROUNDS / len(MODES) and counts["committed after yielding 2 locks"]:
            return
    pytest.fail(f"Too little has happened: {counts}")


@pytest.mark.parametrize("with_yields", [False, True])
def test_many_threads_neither_deadlock_nor_starve(play, with_yields):
    modes = cycle(random.sample(MODES, len(MODES)))
    for mode in islice(modes, max(ROUNDS // len(MODES), 1)):
        wrong, _ = play(mode, with_yields=with_yields, threads=THREADS)
        assert not wrong, f"With the mode {mode}:\n" + "\n".join(wrong)


@pytest.mark.slow
def test_oracle_detects_a_writer_that_yields_the_lock_too_early(play):
    rounds = (play(None, yields_early=True) for _ in range(ROUNDS_MAX))
    assert any(
        "lets this program through" in violation for wrong, _ in rounds for violation in wrong
    )
