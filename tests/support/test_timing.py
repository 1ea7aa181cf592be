"""Long tests move from `make test` to `make test-all`, and each test is in exactly one stage."""

import itertools
import shlex

import pytest
from _pytest.mark.expression import Expression

from tests.support import stages, timing

REPORT = """<testsuites><testsuite>
<testcase classname="tests.a.test_one" name="test_quick" time="0.01"/>
<testcase classname="tests.a.test_one" name="test_many_cases[1.5]" time="0.2"/>
<testcase classname="tests.a.test_one" name="test_many_cases[x::y]" time="0.2"/>
<testcase classname="tests.a.test_two.TestClass" name="test_quickest_here" time="1.0"/>
<testcase classname="tests.a.test_two" name="test_longer" time="1.1"/>
<testcase classname="tests.a.test_three" name="test_only_one" time="30"/>
<testcase classname="tests.b.test_four" name="test_alone_in_its_package" time="5"/>
</testsuite></testsuites>"""


def test_long_functions_are_chosen_but_modules_and_packages_keep_their_quickest(tmp_path):
    report = tmp_path / "report.xml"
    report.write_text(REPORT)
    assert timing.choose_extended(timing.read_times([report])) == [
        timing.function_name("tests/a/test_one.py::test_many_cases[x::y]"),
        timing.function_name("tests/a/test_three.py::test_only_one"),
        timing.function_name("tests/a/test_two.py::test_longer"),
    ]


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
    for stage in (*timing.IN_PROCESS_STAGES, "clusters-smoke", "clusters"):
        words = shlex.split(commands[stage])
        last_option_m = max(index for index, word in enumerate(words) if word == "-m")
        if Expression.compile(words[last_option_m + 1]).evaluate(markers.__contains__):
            selecting.append(stage)
    assert len(selecting) == 1
