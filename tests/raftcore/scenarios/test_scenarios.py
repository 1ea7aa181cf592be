"""Runs every scenario and compares its output with the expected output."""

from __future__ import annotations

import pytest

from tests.raftcore.scenarios.script import name_of, paths, play


@pytest.mark.parametrize("path", paths(), ids=name_of)
def test_scenario_produces_expected_output(path):
    diff = play(path).diff
    if diff:
        pytest.fail(
            f"{diff}\nIf this is as it should be: python -m tests.raftcore.scenarios --rewrite {name_of(path)}",
            pytrace=False,
        )
