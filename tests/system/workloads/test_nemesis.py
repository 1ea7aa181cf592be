"""Tests that a run fails if a fault had no effect or a required case was not covered."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness.releases import SUPPORTED
from tests.system.workloads import nemesis
from tests.system.workloads.__main__ import main
from tests.system.workloads.history import UNEXPECTED, Operation, Outcome
from tests.system.workloads.kinds import WORKLOADS
from tests.system.workloads.nemesis import FAULTS, Nemesis
from tests.system.workloads.runner import Plan, Report, judge


class Unmoved:
    """A fake cluster on which faults have no effect."""

    def __init__(self) -> None:
        self.names = ["n1", "n2", "n3"]
        self.replicas = ()
        self.settings = {"COMMIT_TIMEOUT_S": 0}
        self.links = self
        self.held = {1, 2}
        self._applied = 0

    def leader(self, *among: str) -> str:
        return among[0] if among else "n1"

    def status(self, name: str) -> dict[str, int]:
        self._applied += nemesis.MORE_ENTRIES
        return {"term": 1, "applied_index": self._applied, "commit_index": self._applied}

    await_status = status

    def log_of(self, name: str) -> str:
        return ""

    def stop(self, name: str) -> int:
        return 0

    def nothing(self, *args: Any) -> None:
        """Ignore an action."""

    kill = start = signal = cut = heal = nothing


NEEDS_PROOF = sorted(
    FAULTS.keys()
    - {"kill-follower", "kill-clients", "pause-clients", "change-schema", "replace-machine"}
    - {"resync", "restore", "recover", "long-migration", "slow-disk"}
    - {"stuck-entry", "corrupt-page", "corrupt-log", "delete-database"}
    - {"copy-disk", "put-disk-back", "wrong-clock"}
)
"""The excluded faults are confirmed by the harness's own waits, or by checking real databases."""


@pytest.mark.parametrize("name", NEEDS_PROOF)
def test_fault_without_effect_fails_the_run(name: str) -> None:
    with pytest.raises(AssertionError, match=r"no election|committed|heard|hand over"):
        FAULTS[name](Unmoved(), random.Random(1))  # type: ignore[arg-type]


@pytest.fixture
def struck(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the faults with stubs, and return the list that records their calls."""
    found: list[str] = []

    def strike(name: str):
        return lambda cluster, rng: found.append(name) or name

    monkeypatch.setattr(nemesis, "FAULTS", {name: strike(name) for name in FAULTS})
    return found


def nemesis_of(seed: int, *faults: str) -> Nemesis:
    return Nemesis(Unmoved(), faults, seed)  # type: ignore[arg-type]


def test_each_requested_fault_is_injected_even_with_zero_duration(struck: list[str]) -> None:
    demanded = ("kill-leader", "no-majority", "kill-all")
    made = nemesis_of(1, *demanded)
    made.run(0, calm_s=0)
    assert sorted(struck) == sorted(demanded)
    assert [name for name, *_ in made.happened] == struck


def test_seed_determines_the_order_of_faults(struck: list[str]) -> None:
    for seed in (1, 1, *range(2, 9)):
        nemesis_of(seed, *FAULTS).run(0, calm_s=0)
    runs = [tuple(struck[n : n + len(FAULTS)]) for n in range(0, len(struck), len(FAULTS))]
    assert runs[0] == runs[1]
    assert len(set(runs)) > 3


def operation(**changes: Any) -> Operation:
    fields: dict[str, Any] = {
        "process": "p",
        "node": "n1",
        "workload": "set",
        "action": "create",
        "argument": [1],
        "called": 1.0,
        "returned": 2.0,
        "outcome": Outcome.OK,
    }
    return Operation(**fields | changes)


def report(*operations: Operation, faults: list[Any] | None = None) -> Report:
    demanded = tuple(name for name, *_ in faults or [])
    plan = Plan(("set",), demanded, 1, 1)
    return Report(plan, list(operations), {"set": [1]}, faults or [], Path())


def test_an_unexpected_error_is_a_violation() -> None:
    strange = operation(argument=[2], outcome=Outcome.UNKNOWN, error=f"{UNEXPECTED}KeyError: 7")
    (violation,) = judge("set", report(operation(), strange)).violations
    assert "KeyError: 7" in violation
    assert not judge("set", report(operation())).violations


def test_every_node_must_serve_after_the_last_fault() -> None:
    fault = ("kill-leader", 3.0, 4.0, "proof")
    assert judge("set", report(operation(), faults=[fault])).missing
    assert not judge("set", report(operation(called=5.0, returned=6.0), faults=[fault])).missing


def test_run_with_lost_majority_must_include_an_uncertain_commit() -> None:
    fault = ("no-majority", 0.0, 0.5, "proof")
    assert judge("set", report(operation(), faults=[fault])).missing
    resolved = operation(result="resolved")
    assert not judge("set", report(resolved, faults=[fault])).missing


def test_rerun_command_line_reproduces_the_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Plan(
        ("bank", "set"),
        ("kill-leader",),
        7,
        1.5,
        clients=3,
        previous_release=SUPPORTED[0],
        keep_lock=("n1",),
    )
    seen = []

    def run(plan: Plan, directory: Path) -> Report:
        seen.append(plan)
        directory.rmdir()
        raise AssertionError("enough")

    monkeypatch.setattr("tests.system.workloads.runner.run", run)
    arguments = plan.line().removeprefix('make workloads ARGS="').removesuffix('"').split()
    assert main(arguments) == 1
    assert seen == [plan]
    assert set(plan.workloads) <= set(WORKLOADS)
