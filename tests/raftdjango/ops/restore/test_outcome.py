"""How a machine that has lost the operator decides whether its workers may resume."""

from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.ops.restore import outcome

BEFORE = {"default": 1, "files": 1}
HALF = {"default": 9, "files": 1}
AFTER = {"default": 9, "files": 5}
BUSY = ClusterUnavailable("This machine is still applying an entry.")


@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        ([BEFORE, BUSY, HALF, AFTER], "restored"),
        ([BEFORE] * 2, "unchanged"),
        ([HALF] * 5, "incomplete"),
        ([BUSY] * 5, "incomplete"),
    ],
)
def test_only_a_restore_that_has_begun_gets_the_full_wait(monkeypatch, readings, expected):
    clock = SimpleNamespace(monotonic=count(0, 20).__next__, sleep=lambda _: None)
    monkeypatch.setattr(outcome, "time", clock)
    monkeypatch.setattr(outcome, "read_versions", mock.Mock(side_effect=readings))
    assert outcome.wait_for_outcome(BEFORE, wait_s=100, timeout_s=1).value == expected
