import subprocess
from unittest import mock

import pytest

from raftdjango.hosting.deploy.remote import backups
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted


def use_backups(fleet, location):
    others = {"RAFTDJANGO['DATA_DIR']": "/data/raft", "RAFTDJANGO['BACKUPS']": location}
    fleet.layout = {"others": others}


def set_outcome(fleet, error, *, worked_before=False):
    for host in fleet.hosts.values():
        host.check_bucket = host.check_accepts_file = mock.Mock(side_effect=error)
        host.current_release_can_write = mock.Mock(return_value=worked_before)
        host.check_do_not_block = mock.Mock()


@pytest.mark.parametrize("location", ["remote:bucket", "/nas"])
def test_only_a_new_location_stops_the_deploy(fleet, location):
    use_backups(fleet, location)
    set_outcome(fleet, StepFailed("Access denied."))
    with pytest.raises(OperationAborted, match="Access denied"):
        fleet.deploy(2)
    fleet.assert_runs(1)
    set_outcome(fleet, None)
    fleet.deploy(2)

    set_outcome(fleet, StepFailed("Access denied."))
    if location.startswith("/"):
        fleet.configure(shared_directories={"BACKUPS": location})
    fleet.deploy(3)
    fleet.assert_runs(3)
    assert "".join(fleet.dialog.messages).count("Access denied") == 1


def test_release_that_would_break_a_working_bucket_is_stopped(fleet):
    set_outcome(fleet, StepFailed("Access denied."), worked_before=True)
    with pytest.raises(OperationAborted, match="check the new credentials"):
        fleet.deploy(2)
    fleet.assert_runs(1)


def test_directory_must_accept_a_file(tmp_path, monkeypatch):
    def try_run(command, user):
        return subprocess.run(command, capture_output=True, text=True)

    monkeypatch.setattr(backups, "try_run", try_run)
    site = mock.Mock()
    directory = tmp_path / "my '$backups"
    with pytest.raises(StepFailed, match="does not accept a file"):
        backups.check_accepts_file(site, "BACKUPS", str(directory), 60)
    backups.check_do_not_block(site, [str(directory)])
    directory.mkdir()
    backups.check_accepts_file(site, "BACKUPS", str(directory), 60)
    assert not list(directory.iterdir())


def test_blocking_mount_is_reported(monkeypatch):
    monkeypatch.setattr(backups, "try_run", lambda command, user: mock.Mock(returncode=124))
    with pytest.raises(StepFailed, match="umount --lazy"):
        backups.check_do_not_block(mock.Mock(), ["/nas"])
