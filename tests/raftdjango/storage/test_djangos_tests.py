import re
import subprocess

import pytest

from tests.system.django_suite.__main__ import command, environment, fetch

pytestmark = pytest.mark.extended


def test_djangos_own_storage_tests_pass():
    # The first label makes Django install the application that has the tests' model.
    labels = ["file_storage.test_base", "tests.raftdjango.storage.djangos_tests"]
    done = subprocess.run(
        command(labels, ["--parallel=1"]),
        cwd=fetch(),
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert int(re.search(r"^Ran (\d+) tests", done.stderr, re.MULTILINE)[1]) > 50
