"""`settings/deploy.py` is the only reader of `DEPLOY`, and it survives any mistake there."""

import re
from dataclasses import replace

import pytest
from django.core.checks import run_checks

from raftdjango.integration.checks.settings import check_deploy_settings
from raftdjango.settings.deploy import DEFAULTS, RULES, parse_deploy
from raftdjango.utils.files.body_budget import BodyBudget
from raftdjango.web.full_disk import create_budget
from raftdjango.web.visitors import Balancers
from tests import ROOT

ACCESS_PATTERN = re.compile(r"""(?<!RAFTDJANGO\[)"DEPLOY"|\.RAFTDJANGO\[.DEPLOY|\(\)\.deploy\b""")
"""Matches code that names the key, but not text that mentions `RAFTDJANGO["DEPLOY"]`."""
MAY_NAME_THE_KEY = {
    "integration/checks/validators.py": "reports a value that is not a dictionary",
    "cli/sites.py": "looks for the key in the source of settings that are not loaded",
    "hosting/deploy/config.py": "has an example in a message",
    "hosting/fingerprint/settings.py": "omits the key from the fingerprint",
    "init/clone.py": "has an example in a message",
    "settings/containers.py": "writes the setting",
    "settings/deploy.py": "is the reader",
    "settings/production.py": "writes the setting",
    "settings/proxy.py": "writes the setting",
}


def test_no_other_module_reads_the_setting():
    package = ROOT / "raftdjango"
    found = {
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if ACCESS_PATTERN.search(path.read_text())
    }
    assert found == MAY_NAME_THE_KEY.keys(), "Use deploy_settings() or parse_deploy()."


@pytest.mark.parametrize("options", [None, [], {}, {"DEPLOY": None}, {"DEPLOY": ["NAME"]}])
def test_anything_but_a_dictionary_is_not_set(options):
    assert parse_deploy(options) == DEFAULTS
    assert not DEFAULTS.is_set


@pytest.mark.parametrize("value", [None, -1, 1.5, b"a", "\n", [None], [[]], {1: None}], ids=repr)
def test_invalid_values_are_reported_and_replaced_with_the_defaults(value):
    deploy = parse_deploy({"DEPLOY": dict.fromkeys([*RULES, "name", 1], value)})
    assert deploy.errors.keys() == deploy.given_keys == {*RULES, "name", 1}
    assert replace(deploy, is_set=False, given_keys=frozenset(), errors={}) == DEFAULTS


def test_an_invalid_value_does_not_affect_the_other_keys():
    deploy = parse_deploy({"DEPLOY": {"PORT": "80", "HOLD_S": 5}})
    assert (deploy.port, deploy.hold_s) == (8000, 5)
    assert deploy.errors == {"PORT": "DEPLOY['PORT'] must be a port number from 1024 to 65535."}


def test_checks_and_web_processes_survive_invalid_values(settings):
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": dict.fromkeys(RULES, 1.5)}
    run_checks(include_deployment_checks=True, tags=["compatibility"])
    assert create_budget().limit == BodyBudget(DEFAULTS.max_upload_mb).limit
    assert Balancers().visitor_address("192.0.2.1", lambda name: "192.0.2.2") == "192.0.2.1"


def test_a_value_that_is_ignored_is_reported_until_it_is_corrected(settings):
    def errors(balancer):
        settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"BALANCER": balancer}}
        return [message.msg for message in check_deploy_settings() if message.is_serious()]

    (error,) = errors({"192.0.2.0/24"})
    assert error.startswith("DEPLOY['BALANCER'] must be a list")
    assert errors(["192.0.2.0/24"]) == []
