"""A site that is still hosted as in release 0.5 has to be converted with release 0.9."""

import json
import re

import pytest

from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.manual.topics import Manual
from tests.raftdjango.hosting.deploy.fleet import rejection


def mark_as_legacy(hosts, release_id):
    """Give a release the record that 0.9 writes for a legacy site."""
    for host in hosts:
        path = host.site.records / f"{release_id}.json"
        record = json.loads(path.read_text())
        record["packages"] = "raftdjango==0.9.0\n"
        record["release"]["systemd_options"].append("--legacy")
        path.write_text(json.dumps(record))


@pytest.mark.parametrize("options", [{}, {"dry_run": True}, {"release": "previous"}], ids=str)
@pytest.mark.parametrize("nodes", [["n1", "n2", "n3"], ["n2"]], ids=["all", "partly converted"])
def test_legacy_machines_are_named_before_anything_changes(fleet, nodes, options):
    mark_as_legacy([fleet.hosts[node] for node in nodes], fleet.deploy(2)["release"])
    error = rejection(fleet, **options)
    assert error.startswith(f"{', '.join(nodes)}: This machine hosts the site as raftdjango 0.5")
    assert "Convert the site with raftdjango 0.9 first" in error
    assert "changelog" in error
    topic = re.search(r"help ([\w/-]+)", error)[1]
    assert 'DEPLOY["LEGACY"]` to `False' in Manual().find(topic).markdown


def test_converted_site_is_upgraded_but_does_not_return_to_its_earlier_hosting(fleet):
    legacy = fleet.deploy(2)["release"]
    fleet.deploy(3)
    mark_as_legacy(fleet.hosts.values(), legacy)
    assert "built before the site was converted" in rejection(fleet, release=legacy)

    fleet.on_step = lambda kind: None
    fleet.deploy(4)
    fleet.assert_deployed(4)
    fleet.deploy(0, release="previous")
    fleet.assert_runs(3)


def test_site_with_its_own_server_rejects_a_breaking_migration(new_fleet):
    fleet = new_fleet()
    fleet.configure(web="daphne")
    fleet.deploy(1)
    with pytest.raises(OperationAborted, match="need a cutover"):
        fleet.deploy(2, schema=1)
