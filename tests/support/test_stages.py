"""Each test belongs to exactly one stage of `make test-all`."""

import itertools
import shlex

import pytest
from _pytest.mark.expression import Expression

from tests.support import stages

MARKERS = ("cluster", "smoke", "needs", "extended")
COMBINATIONS = [
    markers
    for count in range(len(MARKERS) + 1)
    for markers in itertools.combinations(MARKERS, count)
]


@pytest.mark.parametrize("markers", COMBINATIONS, ids="+".join)
def test_exactly_one_stage_runs_a_test_whatever_its_markers(markers):
    commands = {}
    for lane in stages.basic(1) + stages.further(1):
        commands |= lane
    selecting = []
    for stage in ("in-process", "in-process-extended", "clusters-smoke", "clusters"):
        words = shlex.split(commands[stage])
        last_option_m = max(index for index, word in enumerate(words) if word == "-m")
        if Expression.compile(words[last_option_m + 1]).evaluate(markers.__contains__):
            selecting.append(stage)
    assert len(selecting) == 1
