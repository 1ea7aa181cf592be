"""The site's commands don't use a machine whose raftdjango is too old."""

import pytest

from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import NEW

pytestmark = pytest.mark.needs("ssh")

ERROR = "n1: This machine runs raftdjango 0.6.0, but"


@pytest.fixture(autouse=True)
def _old_machine(hosts):
    hosts[0].install(NEW, "0.6.0")
    hosts[0].on_manage('touch "$MACHINE/ran"')
    yield
    assert not (hosts[0].root / "ran").exists()
    assert hosts[0].actions() == []


def test_another_machine_answers_instead():
    result = raftdjango("history")
    assert (result.status, result.stdout) == (0, "Healthy on n2\n")
    assert ERROR in result.stderr


@pytest.mark.parametrize("line", ["history --node=n1", "restore latest --skip=n2"])
def test_a_command_that_needs_the_machine_fails(line):
    result = raftdjango(*line.split())
    assert result.status == 1
    assert ERROR in result.stderr
