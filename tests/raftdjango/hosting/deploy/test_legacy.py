"""A site keeps the hosting of the release that deployed it, until its settings ask for a change."""

import pytest

from raftdjango.hosting.deploy.legacy import NOTICE
from raftdjango.hosting.deploy.remote import releases
from raftdjango.ops.errors import OperationAborted


def nodes_with_proxy(fleet):
    return [node for node, host in fleet.hosts.items() if host.caddy.loaded]


@pytest.fixture
def old_fleet(new_fleet):
    """Three machines of a legacy site, with the settings of release 0.5."""
    fleet = new_fleet()
    fleet.configure(legacy=True)
    fleet.deploy(1)
    fleet.configure(legacy=None)
    return fleet


@pytest.mark.parametrize("web", ["", "daphne"])
def test_script_of_release_0_5_runs_unchanged(old_fleet, web, monkeypatch):
    fleet = old_fleet
    output = []
    monkeypatch.setattr(type(fleet.dialog), "say", lambda self, text: output.append(text))
    fleet.configure(web=web)
    fleet.require_availability()
    fleet.deploy(2, schema=1)
    fleet.add_host("n4")
    release = fleet.deploy(3, schema=0)["release"]
    assert fleet.schema.applied == 1
    assert NOTICE in output
    assert "READMIT_S" not in "".join(output)
    assert nodes_with_proxy(fleet) == []
    for host in fleet.hosts.values():
        assert host.missing_packages == {"caddy"}
        assert releases.find_build(host.site, release)["release"]["dependencies"]["uv"] == ""


def test_converted_site_keeps_its_proxy_on_a_replaced_machine(old_fleet):
    fleet = old_fleet
    fleet.configure(legacy=False)
    fleet.deploy(2)
    fleet.configure(legacy=None, suits_legacy=True)
    fleet.add_host("n1")
    fleet.deploy(2)
    fleet.assert_deployed(2)
    assert not fleet.hosts["n1"].missing_packages


def test_failed_conversion_leaves_a_legacy_site(old_fleet):
    fleet = old_fleet
    fleet.configure(legacy=False)
    with pytest.raises(OperationAborted):
        fleet.deploy(2, page=500)
    fleet.configure(legacy=None)
    fleet.deploy(3)
    assert nodes_with_proxy(fleet) == []


def test_site_of_release_0_6_with_its_own_server_still_rejects_a_breaking_migration(new_fleet):
    fleet = new_fleet()
    fleet.configure(web="daphne")
    fleet.deploy(1)
    fleet.configure(legacy=None, suits_legacy=True)
    with pytest.raises(OperationAborted, match="need a cutover"):
        fleet.deploy(2, schema=1)


@pytest.mark.parametrize(("suits_legacy", "nodes"), [(True, []), (False, ["n1"])])
def test_settings_decide_if_all_machines_are_empty(new_fleet, suits_legacy, nodes):
    fleet = new_fleet(1)
    fleet.configure(legacy=None, suits_legacy=suits_legacy)
    fleet.deploy(1)
    assert nodes_with_proxy(fleet) == nodes
