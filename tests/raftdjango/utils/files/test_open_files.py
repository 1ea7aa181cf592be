"""An application process raises its soft limit on open files."""

import resource
import subprocess
import sys
from unittest import mock

import pytest

from raftdjango.utils.files.open_files import raise_open_files_limit

UNLIMITED = resource.RLIM_INFINITY
SCRIPT = """
import resource, django
from django.conf import settings
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 1000))
settings.configure(INSTALLED_APPS=["raftdjango"])
django.setup()
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""


@pytest.mark.extended
def test_loading_the_app_raises_the_limit():
    assert subprocess.check_output([sys.executable, "-c", SCRIPT], text=True) == "1000 1000\n"


@pytest.mark.parametrize(
    ("soft", "hard", "system_max", "expected"),
    [
        (1024, 4096, 10**9, 4096),
        (1024, 10**9, 10**9, 65_536),
        (100_000, 10**9, 10**9, 100_000),
        (UNLIMITED, UNLIMITED, 10**9, UNLIMITED),
        pytest.param(256, UNLIMITED, 24_576, 10_240, id="macOS"),
        pytest.param(20_000, UNLIMITED, 24_576, 20_000, id="macOS with a higher limit"),
        pytest.param(1024, 4096, 0, 1024, id="forbidden"),
    ],
)
def test_the_limit_is_bounded_and_never_lowered(soft, hard, system_max, expected):
    limits = [(soft, hard)]

    def set_limit(kind, new_limits):
        if new_limits[0] > system_max:
            raise ValueError
        limits.append(new_limits)

    with mock.patch.multiple(resource, getrlimit=lambda kind: limits[-1], setrlimit=set_limit):
        raise_open_files_limit()
    assert limits[-1] == (expected, hard)
