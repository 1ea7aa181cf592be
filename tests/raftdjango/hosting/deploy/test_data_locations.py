"""A deploy notices settings that would store data where the site could lose it."""

import pytest

from raftdjango.hosting.deploy.remote import building
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted

pytestmark = pytest.mark.extended


def mount(host, files):
    """Give a host a directory whose contents are the set `files`."""
    host.create_probe = files.add
    host.has_probe = files.__contains__
    host.delete_probe = files.remove


def test_directory_that_one_machine_has_not_mounted(fleet):
    shared = set()
    for node, host in fleet.hosts.items():
        mount(host, set() if node == "n3" else shared)
    fleet.configure(shared_directories={"ARCHIVE": "/nas"})
    fleet.layout = {"others": {"RAFTDJANGO['DATA_DIR']": "/data/raft"}}
    with pytest.raises(OperationAborted, match="not the same directory on n1 and n3"):
        fleet.deploy(2)
    fleet.assert_deployed(1)

    fleet.configure(shared_directories={"BACKUPS": "/nas"})
    with pytest.raises(OperationAborted, match="Each backup will be lost"):
        fleet.deploy(2)

    mount(fleet.hosts["n3"], shared)
    fleet.configure(shared_directories={"ARCHIVE": "/nas"})
    fleet.layout = {}
    fleet.deploy(3)
    assert not shared

    # An archive that the site already uses does not block a deploy.
    mount(fleet.hosts["n3"], set())
    fleet.deploy(4)
    assert "ARCHIVE is /nas, but" in "".join(fleet.dialog.messages)


def test_renamed_site_does_not_start_without_its_data(fleet):
    fleet.configure(name="store")
    with pytest.raises(OperationAborted, match="belongs to the site 'shop'"):
        fleet.deploy(2)
    fleet.configure(name="shop")
    fleet.assert_deployed(1)


def test_data_is_not_stored_in_a_release_that_will_be_deleted(fleet):
    site = fleet.hosts["n1"].site
    with pytest.raises(StepFailed, match="replaced at every deploy"):
        building.create_directories(site, [site.current_link / "media"])
