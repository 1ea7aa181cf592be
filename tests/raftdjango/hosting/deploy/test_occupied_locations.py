"""A deploy to a site whose archive or backups have another cluster's files."""

import pytest

from raftdjango.hosting.deploy import environment
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_record import is_production
from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from tests.raftdjango.hosting.deploy.fleet import RAFTNODE
from tests.raftdjango.hosting.deploy.operator import Operator

BACKUPS = {"RAFTDJANGO['DATA_DIR']": "/data/raft", "RAFTDJANGO['BACKUPS']": "remote:bucket"}


def occupant(setting="ARCHIVE", *, has_data=True):
    return {
        "setting": setting,
        "location": "the storage backups",
        "cluster": "0a0b0c0d",
        "last_write_ms": 1_800_000_000_000,
        "has_data": has_data,
    }


@pytest.fixture
def staging(new_fleet, monkeypatch):
    """An empty machine whose first deploy has been refused, before it wrote anything."""
    operator = Operator(new_fleet(1), monkeypatch)
    fleet = operator.fleet
    fleet.occupants = [occupant(has_data=False)]
    fleet.hosts["n1"].check_bucket = lambda *args: writes.append("probe")
    writes = []
    with pytest.raises(OperationAborted, match="Give this site its own location"):
        fleet.deploy(1)
    assert writes + fleet.hosts["n1"].starts == []
    fleet.occupants = [occupant()]
    return operator


@pytest.fixture
def production(staging, monkeypatch):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, "")
    return staging


def has_started(operator):
    return RAFTNODE in operator.fleet.hosts["n1"].starts


def test_a_copy_starts_only_with_a_location_of_its_own(staging):
    # An import and a restore begin with the same deploy.
    with pytest.raises(OperationAborted, match="the storage backups, has the files of another"):
        staging.type("deploy --raftnodes-only --yes", "y")
    staging.fleet.occupants = None
    with pytest.raises(OperationAborted, match="Access denied"):
        staging.type("deploy --raftnodes-only")
    assert not has_started(staging)

    staging.fleet.occupants = []
    staging.type("deploy")
    staging.fleet.assert_runs(1)


@pytest.mark.parametrize("proof", ["option", "saved secrets", "machine's file"])
def test_a_second_site_can_be_recovered(staging, tmp_path, proof):
    file = tmp_path / "site.env"
    own_files = {
        "saved secrets": environment.saved_header(staging.fleet.config),
        "machine's file": environment.format_env_file(
            {"DJANGO_SETTINGS_MODULE": "shop.production"}
        ),
    }
    file.write_text("# The secrets of shop-www.example.com, for the --env-file option.")
    line = f"deploy --raftnodes-only --env-file {file}"
    with pytest.raises(OperationAborted, match="add: --same-site"):
        staging.type(line)

    if proof == "option":
        staging.type(f"{line} --same-site")
    else:
        file.write_text(own_files[proof])
        staging.type(line, "y")
    staging.fleet.deploy(1)
    staging.fleet.assert_runs(1)


@pytest.mark.parametrize(
    "agreement", [["deploy --raftnodes-only", "y"], ["deploy --raftnodes-only --same-site"]]
)
def test_production_replaces_another_cluster_only_on_request(production, agreement):
    with pytest.raises(OperationAborted, match="Nothing was changed"):
        production.type("deploy --raftnodes-only --yes", "n")
    with pytest.raises(OperationAborted, match="Pass --same-site"):
        production.type("deploy --raftnodes-only --yes")
    assert not has_started(production)
    production.type(*agreement)
    assert "another cluster" not in production.type("deploy")
    production.fleet.assert_runs(1)


def test_production_is_restored_although_its_locations_are_unreadable(production):
    production.fleet.occupants = None
    production.type("deploy --raftnodes-only")
    assert has_started(production)


@pytest.mark.parametrize(
    ("setting", "advice"), [("ARCHIVE", "restore latest"), ("BACKUPS", "restore --run latest")]
)
def test_production_does_not_start_empty_beside_data(production, setting, advice):
    fleet = production.fleet
    if setting == "BACKUPS":
        fleet.layout = {"others": BACKUPS}
    fleet.occupants = [occupant(setting)]
    with pytest.raises(OperationAborted, match=f"'raftdjango {advice}'"):
        fleet.deploy(1)
    assert not has_started(production)

    fleet.occupants = [occupant(setting, has_data=False)]
    fleet.deploy(1)


def test_a_running_site_is_checked_only_if_it_gets_a_new_location(fleet, monkeypatch):
    Operator(fleet, monkeypatch)
    fleet.occupants = [occupant("ARCHIVE"), occupant("BACKUPS")]
    fleet.deploy(2)
    fleet.layout = {"others": fleet.project["layout"]["others"] | BACKUPS}
    with pytest.raises(OperationAborted, match=r"^The BACKUPS location"):
        fleet.deploy(3)
    fleet.assert_runs(2)


@pytest.mark.parametrize(
    ("option", "module", "expected"),
    [
        ("", "shop.live", True),
        ("--site production", "shop.live", True),
        ("--site shop.main", "shop.main", True),
        ("--site shop.staging.prod", "shop.staging.prod", False),
        ("--site staging", "shop.staging", False),
        ("--site demo", "shop.demo", False),
        ("--site prod.demo", "prod.demo", False),
        (None, "shop.main", True),
        (None, "shop.settings", False),
        (None, "shop.staging.settings", False),
        (None, "shop.dev", False),
        (None, "shop.demo", False),
        (None, "shop.settings_staging", False),
    ],
)
def test_which_site_is_production(monkeypatch, tmp_path, option, module, expected):
    (tmp_path / "raftdjango.toml").write_text('[sites.production]\nsettings = "shop.main"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", module)
    monkeypatch.delenv(SITE_OPTION_VARIABLE, raising=False)
    if option is not None:
        monkeypatch.setenv(SITE_OPTION_VARIABLE, option)
    assert is_production() is expected
