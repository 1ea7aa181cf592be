import json

import pytest

from raftdjango.hosting.deploy.remote import releases
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.ops.errors import OperationAborted, UsageError
from tests.raftdjango.hosting.deploy.fleet import RAFTNODE, UNKNOWN_FINGERPRINT, WEB


@pytest.fixture
def fleet(new_fleet):
    fleet = new_fleet()
    fleet.raftnode_code = "first"
    fleet.deploy(1)
    return fleet


def raftnode_starts(fleet):
    return [host.starts.count(RAFTNODE) for host in fleet.hosts.values()]


def test_raftnodes_outlive_cutovers_failures_and_rollbacks(fleet):
    fleet.deploy(2, schema=1)
    with pytest.raises(OperationAborted):
        fleet.deploy(3, schema=1, crashes=WEB)
    fleet.deploy(4, schema=1)
    fleet.deploy(4, schema=1, release="previous")
    fleet.assert_runs(2)
    assert raftnode_starts(fleet) == [1, 1, 1]


def test_release_is_kept_until_its_raftnode_has_restarted(fleet):
    host = fleet.hosts["n1"]
    first = host.site.current_link.resolve()
    for version in (2, 3, 4):
        fleet.deploy(version)
    assert first.exists()
    host.power_off()
    host.boot()
    assert host.versions()[RAFTNODE] == 4
    fleet.deploy(5)
    assert not first.exists()


def test_changed_code_or_environment_restarts_the_raftnodes(fleet, monkeypatch):
    fleet.require_availability()
    fleet.raftnode_code = "second"
    fleet.deploy(2)
    assert raftnode_starts(fleet) == [2, 2, 2]
    assert "n1: The raftnode must restart. The release changes users.py." in fleet.dialog.messages
    monkeypatch.setenv("BUCKET_KEY", "rotated-key")
    fleet.deploy(2, copied_variables=["BUCKET_KEY"])
    assert raftnode_starts(fleet) == [3, 3, 3]


def test_restart_with_a_machine_down_needs_permission(fleet):
    fleet.hosts["n3"].power_off()
    fleet.raftnode_code = "second"
    with pytest.raises(OperationAborted, match=r"changes users\.py\. .* --allow-downtime$"):
        fleet.deploy(2, skipped_nodes=["n3"])
    assert set(fleet.hosts["n1"].versions().values()) == {1}
    fleet.deploy(2, skipped_nodes=["n3"], allow_downtime=True)
    assert set(fleet.hosts["n1"].versions().values()) == {2}


@pytest.fixture
def doubtful(fleet):
    """A fleet whose next releases have an incomplete fingerprint."""
    fleet.raftnode_doubt = "It may call plugins.py."
    return fleet


def test_raftnode_without_a_fingerprint_is_never_kept(fleet):
    fleet.raftnode_code = None
    fleet.deploy(2, keep_raftnodes=True)
    assert raftnode_starts(fleet) == [2, 2, 2]


def test_doubt_can_be_overruled_for_a_hotfix(doubtful):
    fleet = doubtful
    fleet.hosts["n3"].power_off()
    fleet.require_availability()
    for version in (2, 3):
        with pytest.raises(OperationAborted, match=r"add --keep-raftnodes .* --allow-downtime$"):
            fleet.deploy(version, skipped_nodes=["n3"])
        fleet.deploy(version, skipped_nodes=["n3"], keep_raftnodes=True)
        assert fleet.hosts["n1"].versions()[WEB] == version
    assert any("keeps running because of" in message for message in fleet.dialog.messages)
    fleet.deploy(3, release="previous", skipped_nodes=["n3"], keep_raftnodes=True)
    assert raftnode_starts(fleet) == [1, 1, 1]


def test_next_deploy_without_the_option_restarts_the_raftnodes_once(doubtful):
    fleet = doubtful
    fleet.deploy(2, schema=1, keep_raftnodes=True)
    fleet.require_availability()
    assert raftnode_starts(fleet) == [1, 1, 1]
    for _ in range(2):
        fleet.deploy(2, schema=1)
        assert raftnode_starts(fleet) == [2, 2, 2]


def test_two_servers_are_advised_to_keep_their_raftnodes(new_fleet):
    fleet = new_fleet(2)
    fleet.raftnode_code = "first"
    fleet.raftnode_doubt = "It may call plugins.py."
    fleet.deploy(1)
    with pytest.raises(OperationAborted, match=r"add --keep-raftnodes .* --allow-downtime"):
        fleet.deploy(2)
    fleet.require_availability()
    fleet.deploy(2, keep_raftnodes=True)
    assert raftnode_starts(fleet) == [1, 1]


@pytest.mark.parametrize("change", ["variable", "database"])
def test_known_change_is_never_overruled(doubtful, monkeypatch, change):
    fleet = doubtful
    options = {"skipped_nodes": ["n3"]}
    if change == "variable":
        monkeypatch.setenv("BUCKET_KEY", "rotated-key")
        options["copied_variables"] = ["BUCKET_KEY"]
    else:
        fleet.layout["databases"] = {"default": "/data/default", "logs": "/data/logs"}
    fleet.hosts["n3"].power_off()
    for keep in (False, True):
        with pytest.raises(OperationAborted, match=r"The release changes") as raised:
            fleet.deploy(2, keep_raftnodes=keep, **options)
        assert "--keep-raftnodes" not in str(raised.value)


def test_raftnode_never_outlives_a_rollback_to_another_raftdjango(fleet):
    """Without digests, a deploy cannot tell that the two raftnodes run different code."""
    first = fleet.hosts["n1"].site.current_link.resolve().name
    fleet.deploy(2, restart_raftnodes=True)
    for host in fleet.hosts.values():
        build = releases.find_build(host.site, first)
        build |= {"packages": "raftdjango==0.9.0\n", "fingerprint": UNKNOWN_FINGERPRINT}
        (host.site.records / f"{first}.json").write_text(json.dumps(build))
    fleet.deploy(2, release="previous", keep_raftnodes=True)
    assert raftnode_starts(fleet) == [3, 3, 3]


def test_raftnodes_cannot_be_both_kept_and_restarted():
    with pytest.raises(UsageError, match="--keep-raftnodes"):
        DeployRequest(keep_raftnodes=True, restart_raftnodes=True)


def test_restart_can_be_requested_without_a_change(fleet):
    fleet.require_availability()
    fleet.deploy(1, restart_raftnodes=True)
    fleet.deploy(2)
    assert raftnode_starts(fleet) == [2, 2, 2]


def test_raftnode_that_is_stuck_or_has_edited_variables_restarts(fleet):
    stuck = fleet.hosts["n1"]
    stuck.raftnode_problem = lambda: "stuck" if stuck.starts.count(RAFTNODE) == 1 else None
    fleet.hosts["n2"].proc_files["environ"] = "A=1\0RAFTDJANGO_SECRET=edited\0"
    fleet.deploy(2)
    assert raftnode_starts(fleet) == [2, 2, 1]


def test_system_update_restarts_a_raftnode_but_blocks_no_hotfix(fleet):
    fleet.hosts["n1"].proc_files["maps"] = "0-1 r-xp 0 fe:00 7  /usr/lib/libssl.so.3 (deleted)\n"
    fleet.deploy(2)
    fleet.hosts["n3"].power_off()
    fleet.deploy(3, skipped_nodes=["n3"])
    assert raftnode_starts(fleet) == [2, 1, 1]
