"""CI and `make test-slow` divide the cases of a sampled test between them."""

import pytest

from tests.support.harness.forked_python import run_python_text
from tests.support.nested_pytest import NESTED_PYTEST

pytestmark = pytest.mark.extended

TESTS = """
import pytest

@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("case", "abc")
class TestSampled:
    def test_one(self, case): pass
    def test_two(self, case): pass
"""


def collect(directory, *options):
    (directory / "test_cases.py").write_text(TESTS)
    plugins = ["--disable-plugin-autoload", "-p", "tests.support.sweeps"]
    command = [*NESTED_PYTEST, *plugins, "--collect-only", "-q", *options]
    output = run_python_text(command, cwd=directory).stdout
    return [line.split("::")[-1] for line in output.splitlines() if "::" in line]


def test_only_the_cases_outside_each_sample_are_slow(tmp_path):
    assert collect(tmp_path, "-m", "slow") == ["test_one[b]", "test_two[b]"]


def test_the_option_samples_the_tests_that_are_not_slow_yet(tmp_path):
    assert collect(tmp_path, "--sample=3", "-m", "not slow") == ["test_one[a]", "test_two[c]"]
