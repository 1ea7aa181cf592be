"""Every step runs for a release, and can be selected alone. These tests need no hosts."""

from __future__ import annotations

import ast
from collections import Counter

import pytest

from tests import ROOT
from tests.system.hosts import scenarios
from tests.system.hosts.scenarios import BRIEF, BRIEF_STEPS, REPEATED, SCENARIOS


@pytest.fixture(scope="module")
def steps() -> dict[str, list[str]]:
    """Return the fixtures of each step. Importing the steps would need the lab's packages."""
    return {
        f"{path.name}::{node.name}": [argument.arg for argument in node.args.args]
        for path in scenarios.STEPS.glob("*.py")
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
    }


def test_every_step_runs_once_unless_there_is_a_reason(steps: dict[str, list[str]]) -> None:
    runs = Counter(step for name in SCENARIOS for step in scenarios.select(name, steps))

    assert runs.keys() == steps.keys()
    assert {step for step, count in runs.items() if count > 1} == REPEATED.keys()


def test_scenarios_name_only_steps_that_exist(steps: dict[str, list[str]]) -> None:
    files = {step.partition("::")[0] for step in steps}
    for entries in [*SCENARIOS.values(), BRIEF_STEPS]:
        assert set(entries) <= files | steps.keys()
    assert set(scenarios.select(BRIEF, steps)) < set(scenarios.select("dns", steps))


def test_steps_for_empty_hosts_precede_the_installation(steps: dict[str, list[str]]) -> None:
    for name in [*SCENARIOS, BRIEF]:
        is_installed = ["site" in steps[step] for step in scenarios.select(name, steps)]
        assert is_installed == sorted(is_installed), name


def test_name_of_a_step_selects_no_other_step(steps: dict[str, list[str]]) -> None:
    for step in steps:
        name = step.partition("::")[2]
        assert [other for other in steps if name in other] == [step]


def test_all_cases_of_a_parametrized_step_are_selected() -> None:
    cases = [f"{scenarios.CUTOVER}[first]", f"{scenarios.CUTOVER}[second]"]

    assert scenarios.select("dns", cases) == scenarios.select("balancer", cases) == cases


@pytest.mark.parametrize("page", ["CONTRIBUTING.md", "tests/README.md"])
def test_pages_mention_every_scenario(page: str) -> None:
    text = (ROOT / page).read_text()

    assert [name for name in SCENARIOS if f"`{name}`" not in text] == []
