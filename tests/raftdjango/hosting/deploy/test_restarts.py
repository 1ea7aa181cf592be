"""Updates of sites that have too few machines to cover for each other."""

import pytest

from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.fleet import CELERY, RAFTNODE, WEB

pytestmark = pytest.mark.extended


@pytest.fixture
def fleet(new_fleet):
    """One server, on which every request and task must either succeed or wait."""
    fleet = new_fleet(1)
    fleet.deploy(1)
    host = fleet.hosts["n1"]

    def check(kind):
        assert host.caddy.is_listening
        assert host.passes_health_check()
        if {WEB, CELERY} & host.running.keys():
            assert host.can_write("default")

    fleet.on_step = check
    return fleet


@pytest.mark.parametrize("new_nodes", [[], ["n2", "n3"]])
@pytest.mark.parametrize(("schema", "new_databases"), [(0, []), (1, []), (0, ["files"])])
def test_one_server_is_updated_without_a_flag(fleet, new_nodes, schema, new_databases):
    fleet.config.migrate.extend(new_databases)
    for node in new_nodes:
        fleet.add_host(node)
    fleet.deploy(2, schema=schema)
    fleet.assert_deployed(2)


def test_one_server_resumes_if_the_new_raftnode_fails(fleet):
    with pytest.raises(OperationAborted, match="previous release again"):
        fleet.deploy(2, schema=1, crashes=RAFTNODE)
    fleet.assert_runs(1)


@pytest.mark.parametrize(
    ("before", "after"), [("daphne", "daphne"), ("daphne", ""), ("", "daphne")]
)
def test_one_server_without_the_proxy_needs_the_flag(new_fleet, before, after):
    fleet = new_fleet(1)
    fleet.raftnode_code = "unchanged"
    fleet.configure(web=before)
    fleet.deploy(1)
    fleet.configure(web=after)
    with pytest.raises(OperationAborted, match=r"only one server.*--allow-downtime"):
        fleet.deploy(2)
    assert fleet.migrated == {("default", 1)}
    fleet.deploy(2, allow_downtime=True)
    fleet.assert_runs(2)


def test_two_servers_need_the_flag_only_to_restart_a_raftnode(new_fleet):
    fleet = new_fleet(2)
    fleet.raftnode_code = "original"
    fleet.deploy(1)
    fleet.deploy(2)
    fleet.raftnode_code = "changed"
    with pytest.raises(OperationAborted, match=r"third machine.*--allow-downtime"):
        fleet.deploy(3)
    assert ("default", 3) not in fleet.migrated
    fleet.deploy(3, allow_downtime=True)
    fleet.assert_runs(3)
