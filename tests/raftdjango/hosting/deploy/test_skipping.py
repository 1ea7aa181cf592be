"""A skipped machine pauses until it runs the same release as the other machines."""

from unittest import mock

import pytest

from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.fleet import WEB

pytestmark = pytest.mark.extended


def statuses(fleet):
    return [host.web_status() for host in fleet.hosts.values()]


def test_a_machine_pauses_before_new_code_serves_and_until_a_switch_succeeds(fleet):
    def check(kind):
        if fleet.hosts["n1"].versions().get(WEB) == 2:
            assert fleet.hosts["n3"].web_status() == "outdated"

    with mock.patch.object(fleet, "on_step", check):
        fleet.deploy(2, skipped_nodes=["n3"])
    # If this deploy paused n1 and n2 in advance, no machine would be left.
    with pytest.raises(OperationAborted, match="previous release"):
        fleet.deploy(3, page=500, skipped_nodes=["n1", "n2"])
    assert statuses(fleet) == ["ok", "ok", "outdated"]
    fleet.deploy(2)
    fleet.assert_deployed(2)


def test_a_rollback_to_its_release_ends_the_pause(fleet):
    fleet.deploy(2, skipped_nodes=["n3"])
    fleet.deploy(2, release="previous", skipped_nodes=["n3"])
    fleet.assert_deployed(1)


def test_a_release_that_cannot_record_the_pause_causes_a_warning(fleet):
    with mock.patch.object(fleet.schema, "_skip", side_effect=StepFailed("invalid choice")):
        fleet.deploy(2, skipped_nodes=["n3"])
    assert any("may keep running on n3" in message for message in fleet.dialog.messages)
