"""A deploy names the machines and retained releases whose raftdjango is too old."""

import json
import re
import subprocess
import sys
from itertools import pairwise

import pytest

from raftdjango import __version__
from raftdjango.formats.wire.releases import is_at_least, is_supported, upgrade_path
from raftdjango.hosting.deploy.remote import installed
from raftdjango.utils.manual.topics import Manual
from tests import ROOT
from tests.raftdjango.hosting.deploy.fleet import RAFTNODE, WEB, rejection
from tests.support.harness.releases import COMMITS

RECORDED_KEYS = {
    "0.5.0": ["files", "paths"],
    "0.6.0": ["files", "paths", "layout", "tools", "release"],
    "0.7.0": ["files", "paths", "layout", "tools", "release", "warnings", "fingerprint"],
}
# The keys that later versions have added are optional.
RECORDED_KEYS |= dict.fromkeys(["0.8.0", "0.9.0"], RECORDED_KEYS["0.7.0"])
ADVISED_VERSIONS = {
    "0.5.0": ["0.7", "0.8", "0.9"],
    "0.6.0": ["0.7", "0.8", "0.9"],
    "0.7.0": ["0.8", "0.9"],
    "0.8.0": ["0.9"],
}
each_old_version = pytest.mark.parametrize("version", ADVISED_VERSIONS)


def backdate(hosts, release_id, version):
    """Give a release the record that an earlier version would have written."""
    for host in hosts:
        path = host.site.records / f"{release_id}.json"
        record = json.loads(path.read_text())
        earlier = {key: record[key] for key in RECORDED_KEYS[version]}
        path.write_text(json.dumps({"packages": f"raftdjango=={version}\n", **earlier}))


@each_old_version
@pytest.mark.parametrize("options", [{}, {"dry_run": True}, {"release": "previous"}], ids=str)
def test_old_machines_are_named(new_fleet, version, options):
    fleet = new_fleet()
    release_id = fleet.deploy(1)["release"]
    backdate([fleet.hosts["n1"], fleet.hosts["n3"]], release_id, version)
    error = rejection(fleet, **options)
    assert error.startswith(f"n1, n3: This machine runs raftdjango {version}, but")
    first, *later = *ADVISED_VERSIONS[version], __version__
    assert f"pin raftdjango {first} " in error
    assert f"do the same with {', followed by '.join(later)}." in error
    assert "pin" in Manual().find(error.split()[-1].strip("'.")).markdown


@pytest.mark.needs("git")
@pytest.mark.parametrize("release", ["0.4", "0.5", "0.6", "0.7", "0.8"])
def test_each_advised_version_accepts_the_version_before_it(release):
    path = [release, *upgrade_path(release)]
    assert is_supported(path[-1])
    for before, advised in pairwise(path):
        source = subprocess.check_output(
            ["git", "show", f"{COMMITS[advised]}:raftdjango/wire/releases.py"],
            cwd=ROOT,
            text=True,
        )
        (oldest,) = re.findall(r'^OLDEST_SUPPORTED = "(.+)"', source, re.MULTILINE)
        assert is_at_least(before, oldest)


@each_old_version
def test_site_that_has_followed_the_advice_can_be_upgraded(new_fleet, version):
    fleet = new_fleet()
    old, supported = (fleet.deploy(number)["release"] for number in (1, 2))
    backdate(fleet.hosts.values(), old, version)
    backdate(fleet.hosts.values(), supported, "0.9.0")
    error = rejection(fleet, release="previous")
    assert f"Release {old} runs raftdjango {version}, but" in error
    fleet.deploy(3, schema=1)
    fleet.assert_deployed(3)
    fleet.deploy(1, schema=1)  # The error advises deploying the old code from Git.
    fleet.assert_deployed(1)


def test_an_old_machine_can_be_skipped_only_while_it_is_down(fleet):
    fleet.reported_versions["n3"] = "0.6.0"
    error = rejection(fleet, skipped_nodes=["n3"], allow_downtime=True)
    assert error.startswith("The skipped machine n3 runs raftdjango 0.6.0, but")
    fleet.hosts["n3"].power_off()
    fleet.deploy(3, skipped_nodes=["n3"], allow_downtime=True)
    assert fleet.hosts["n1"].versions()[WEB] == 3


def test_rollback_to_a_supported_version_works(fleet):
    backdate(fleet.hosts.values(), fleet.hosts["n1"].site.current_link.readlink().name, "0.9.0")
    fleet.deploy(2)
    fleet.deploy(2, release="previous")
    fleet.assert_runs(1)


@pytest.mark.parametrize("part", ["raftnode process", "raftnode unit", "web unit"])
def test_any_old_part_of_a_machine_counts(new_fleet, part):
    fleet = new_fleet()
    old, new = (fleet.deploy(number)["release"] for number in (1, 2))
    backdate(fleet.hosts.values(), old, "0.6.0")
    host = fleet.hosts["n2"]
    if part == "raftnode process":
        host.running[RAFTNODE] = fleet.projects[old]
    else:
        unit = host.unit_directory / (WEB if part == "web unit" else RAFTNODE)
        unit.write_text(unit.read_text().replace(new, old))
    assert rejection(fleet).startswith("n2: This machine runs raftdjango 0.6.0")


def test_code_that_was_installed_by_hand_is_asked_for_its_version(fleet, tmp_path, monkeypatch):
    def try_run(command, *, user, cwd):
        command = [sys.executable, "-S", *command[1:]]
        return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)

    monkeypatch.setattr(installed, "try_run", try_run)
    (tmp_path / "raftdjango.py").write_text('__version__ = "0.6.0"')
    unit = fleet.hosts["n1"].unit_directory / RAFTNODE
    unit.write_text(f"WorkingDirectory={tmp_path}\nExecStart=/venv/bin/python manage.py raftnode")
    assert rejection(fleet).startswith("n1: This machine runs raftdjango 0.6.0")
