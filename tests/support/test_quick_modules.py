"""`--quick-modules` omits only the modules that have no test for `make test`."""

import pytest

from tests.support.harness.forked_python import run_python_text
from tests.support.nested_pytest import NESTED_PYTEST

pytestmark = pytest.mark.extended

EXTENDED = "import pytest\npytestmark = pytest.mark.extended\n"
SMOKE = "@pytest.mark.smoke\n"
TEST = "def test_it(): pass\n"


def collect(directory, *options):
    plugins = ["--disable-plugin-autoload", "-p", "tests.support.quick_modules"]
    return run_python_text(
        [*NESTED_PYTEST, *plugins, "--collect-only", "-q", *options], cwd=directory
    )


def test_a_module_is_imported_unless_all_its_tests_are_excluded(tmp_path):
    (tmp_path / "test_plain.py").write_text(TEST)
    (tmp_path / "test_smoke.py").write_text(EXTENDED + SMOKE + TEST)
    (tmp_path / "test_extended.py").write_text(EXTENDED + "raise ImportError\n")
    done = collect(tmp_path, "--quick-modules")
    assert done.returncode == 0, done.stdout
    assert done.stdout.split()[:2] == ["test_plain.py::test_it", "test_smoke.py::test_it"]


def test_a_quick_test_that_would_be_omitted_is_reported(tmp_path):
    module = tmp_path / "test_hidden.py"
    module.write_text(EXTENDED + "@getattr(pytest.mark, 'smoke')\n" + TEST)
    assert "would omit test_hidden.py::test_it" in collect(tmp_path, "-m", "not smoke").stderr
    module.write_text(EXTENDED + SMOKE + TEST)
    assert collect(tmp_path).returncode == 0
