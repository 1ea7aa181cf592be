"""The safe defaults of `raftdjango deploy` and `raftdjango rollback`, on simulated machines."""

import re
import shlex
from dataclasses import replace
from unittest import mock

import pytest

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.parser import Parser
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.deploy.remote import proxy
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.hosting.over_ssh import restore_steps
from raftdjango.hosting.over_ssh.saved_secrets import default_secrets_path, save_secrets
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted, UsageError
from tests.raftdjango.cli.script import parse
from tests.raftdjango.hosting.deploy.fleet import RAFTNODE, WEB, Interrupted
from tests.raftdjango.hosting.deploy.operator import Operator
from tests.raftdjango.hosting.deploy.restore_model import Restorer


@pytest.fixture
def operator(new_fleet, monkeypatch, request):
    fleet = new_fleet(getattr(request, "param", 1))
    fleet.raftnode_code = "unchanged"
    return Operator(fleet, monkeypatch)


@pytest.mark.parametrize("name", ["deploy", "rollback"])
def test_yes_does_not_trust_a_new_host(name):
    parse = Parser(COMMANDS[name]).parse
    assert not parse(["--yes"]).request.trust_new_hosts
    assert parse(["--trust-new-hosts"]).request.trust_new_hosts


@pytest.mark.parametrize("code", ["unchanged", None], ids=["fingerprint", "unknown fingerprint"])
def test_revoked_key_does_not_come_back(operator, code):
    fleet = operator.fleet
    fleet.raftnode_code = code
    operator.release(1, KEY="revoked")
    operator.release(2, KEY="valid", RAFTDJANGO_SECRET="rotated")
    fleet.hosts["n1"].starts.clear()
    assert "current values: KEY, RAFTDJANGO_SECRET." in operator.type("rollback --yes")
    fleet.assert_runs(1)
    assert (RAFTNODE in fleet.hosts["n1"].starts) == (code is None)
    assert operator.values("KEY") == {"valid"}
    operator.release(3)
    fleet.deploy(3, release="previous")
    assert operator.values("KEY") == {"valid"}
    assert operator.values("RAFTDJANGO_SECRET") == {"rotated"}


def test_changed_key_causes_a_reminder_to_save_the_secrets(operator, monkeypatch):
    operator.release(1, KEY="revoked")
    monkeypatch.setenv("KEY", "valid")
    output = operator.type("deploy --env KEY")
    assert "have changed: KEY." in output
    assert output.endswith("run: raftdjango secrets --site staging\n")
    assert "secrets" not in operator.type("deploy --env KEY")


@pytest.mark.parametrize("name", [None, "my site.env"], ids=["default file", "chosen file"])
def test_outdated_secrets_are_saved_again_on_request(operator, monkeypatch, tmp_path, name):
    operator.release(1, KEY="revoked")
    config = operator.fleet.config
    path = tmp_path / name if name else default_secrets_path(config)
    installed = parse_env_file(operator.fleet.hosts["n1"].site.env_file.read_text(), "")
    save_secrets(config, Console(Dialog()), {"n1": installed}, name and path)
    assert "secrets" not in operator.type("deploy")

    monkeypatch.setenv("KEY", "valid")
    advice = f"raftdjango secrets --site staging {shlex.quote(str(path))}\n"
    assert operator.type("deploy --env KEY --yes", "y").endswith(advice)
    assert operator.type("deploy", "n").endswith(advice)
    assert "revoked" in path.read_text()
    operator.type("deploy", "y")
    assert "valid" in path.read_text()

    operator.type("rollback --unset-env KEY", "y", "y")
    assert "valid" not in path.read_text()
    assert "secrets" not in operator.type("deploy")


def test_only_named_variables_and_the_settings_module_are_reverted(operator):
    first = operator.release(1, HOST="good", KEY="revoked", NEEDED="1")
    operator.release(2, HOST="typo", ADDED="1", DJANGO_SETTINGS_MODULE="shop.renamed")
    operator.type("deploy --unset-env KEY --unset-env NEEDED")
    assert "stay unset: KEY, NEEDED." in operator.type(f"rollback {first} --yes")
    assert operator.values("DJANGO_SETTINGS_MODULE") == {"shop.production"}
    operator.fleet.deploy(None, release=first, restart_raftnodes=True)

    line = f"rollback {first} --yes --revert-env HOST --revert-env NEEDED --revert-env ADDED"
    assert "Would change ADDED, HOST, NEEDED." in operator.type(f"{line} --dry-run")
    operator.type(line)
    expected = {"HOST": {"good"}, "NEEDED": {"1"}, "ADDED": {None}, "KEY": {None}}
    assert {name: operator.values(name) for name in expected} == expected


def test_unsafe_reversions_are_rejected(operator):
    operator.release(1, KEY="revoked")
    operator.release(2, KEY="valid")
    operator.type("rollback --yes")
    operator.release(3, KEY="typo")
    with pytest.raises(OperationAborted, match="pass --env KEY"):
        operator.type("rollback --yes --revert-env KEY")
    for name in ("KYE", "RAFTDJANGO_SECRET", "KEY --env KEY"):
        with pytest.raises(UsageError, match="--revert-env"):
            operator.type(f"rollback --yes --revert-env {name}")


def test_deploy_of_the_original_inputs_does_not_use_the_replaced_variables(operator):
    first = operator.release(1, KEY="first")
    operator.release(2, KEY="second")
    operator.type("rollback --yes")
    assert operator.release(1, KEY="first") == first
    assert operator.values("KEY") == {"first"}


def test_regenerated_proxy_configuration_is_validated(operator):
    operator.release(1, KEY="first")
    operator.release(2, KEY="second")
    with mock.patch.object(proxy, "validate", side_effect=StepFailed("Invalid configuration.")):
        for _attempt in range(2):  # The first attempt must not record the configuration.
            with pytest.raises(OperationAborted, match="Invalid configuration"):
                operator.type("rollback --yes")
    operator.fleet.assert_runs(2)


def test_variable_that_would_move_the_data_stops_the_rollback(operator):
    operator.release(1, PLACE="data")
    operator.release(2, PLACE="other")
    operator.fleet.layout = {"databases": {"default": "/other/default"}}
    with pytest.raises(OperationAborted, match="/other/default"):
        operator.type("rollback --yes")
    operator.fleet.assert_runs(2)


@pytest.mark.parametrize("operator", [3], indirect=True)
def test_skipped_machine_loses_the_old_key_although_the_rollback_is_interrupted(
    operator, monkeypatch
):
    def interrupt(text):
        if "Restarting" in text:
            raise Interrupted

    first = operator.release(1, KEY="revoked", OLD="revoked")
    monkeypatch.setenv("KEY", "valid")
    operator.type("deploy --env KEY --unset-env OLD --skip n3")
    with pytest.raises(OperationAborted, match="add --env KEY"):
        operator.type(f"rollback {first} --yes")
    with pytest.raises(OperationAborted, match="Pass --env OLD"):
        operator.type("deploy --yes --env KEY")
    line = f"rollback {first} --yes --env KEY --unset-env OLD"
    with (
        mock.patch.object(operator.fleet.hosts["n3"], "say", interrupt),
        pytest.raises(Interrupted),
    ):
        operator.type(line)
    operator.fleet.require_availability()
    operator.type(line)
    assert (operator.values("KEY"), operator.values("OLD")) == ({"valid"}, {None})


@pytest.mark.parametrize("operator", [3], indirect=True)
def test_rollback_keeps_the_variables_while_a_machine_is_down(operator):
    operator.release(1, KEY="revoked")
    operator.release(2, KEY="valid")
    operator.fleet.hosts["n3"].power_off()
    operator.fleet.require_availability()
    operator.type("rollback --yes --skip n3")
    assert operator.values("KEY") == {"valid"}


@pytest.mark.parametrize(("answer", "applied"), [("1", 0), ("2", 1)])
def test_dropping_data_needs_more_than_yes(operator, answer, applied):
    fleet = operator.fleet
    operator.release(1)
    fleet.project |= {"version": 2, "schema": 1}
    fleet.schema.drops = ["the column shop.Order.note"]
    with pytest.raises(OperationAborted, match=r"--drop-data .* shop\.Order\.note"):
        operator.type("deploy --yes")
    assert fleet.schema.applied == 0
    operator.type("deploy --drop-data")

    with pytest.raises(OperationAborted, match="--reverse-migrations"):
        operator.type("rollback --yes --drop-data")
    operator.type("rollback", "y", answer)
    assert fleet.schema.applied == applied
    fleet.assert_runs(1)


@pytest.fixture
def restores(operator, monkeypatch):
    """The restores that a rollback performs, on a site whose last deploy has migrated."""
    fleet = operator.fleet
    operator.release(1)
    fleet.project |= {"version": 2, "schema": 1}
    assert "restore" not in operator.type("deploy")
    restorer = Restorer(fleet, monkeypatch)
    vars(restorer).update(_schema=0, _failing_alias=None)
    send = mock.Mock(wraps=restore_steps.send)
    monkeypatch.setattr(restore_steps, "send", send)
    return send.call_args_list


@pytest.mark.parametrize("line", [["rollback", "y", "3"], ["rollback --yes --restore-data"]])
def test_rollback_restores_the_earlier_data_only_on_request(operator, restores, line):
    loss = r"discard all writes since 20.* \(databases: default\)"
    with pytest.raises(OperationAborted, match=f"{loss}, add --restore-data"):
        operator.type("rollback --yes")
    assert re.search(f"Would restore .*{loss}", operator.type("rollback --restore-data --dry-run"))
    assert restores == []

    operator.type(*line)

    assert [call.args[2].undo_points for call in restores] == [("default:7",)]
    assert operator.fleet.schema.applied == 0
    operator.fleet.assert_runs(1)


def test_restore_point_is_offered_only_for_its_own_migrations(operator, restores):
    fleet = operator.fleet
    fleet.deploy(3, schema=1)
    with pytest.raises(OperationAborted, match="No migration is in the way"):
        operator.type("rollback --yes --restore-data")
    fleet.deploy(4, schema=2, rolling=True)
    with pytest.raises(OperationAborted, match="no restore point"):
        operator.type("rollback --yes --restore-data")
    assert restores == []
    fleet.assert_runs(4)


@pytest.mark.parametrize("answers", [["y"], ["n"], []])
def test_first_successful_deploy_offers_to_save_the_secrets(operator, answers):
    with pytest.raises(OperationAborted):
        operator.fleet.deploy(1, crashes=WEB)
    operator.fleet.project["crashes"] = ""
    output = operator.type("deploy", *answers)
    path = default_secrets_path(operator.fleet.config)
    if answers == ["y"]:
        assert operator.values("SECRET_KEY").pop() in path.read_text()
    else:
        assert not path.exists()
        assert output.endswith("raftdjango secrets --site staging\n")
    assert "secrets" not in operator.type("deploy")


@pytest.mark.parametrize(
    ("release", "options"),
    [
        ("", ""),
        ("", "--skip n1 --skip n2 --allow-downtime --reverse-migrations --drop-data"),
        ("0123456789ab", "--dry-run --rolling --keep-migrations --keep-raftnodes"),
    ],
)
def test_a_rollback_is_a_deploy_of_a_retained_release(release, options):
    deploy = parse("deploy", *options.split()).request
    expected = replace(deploy, release=release or "previous", reverted_variables=[])
    assert parse("rollback", *release.split(), *options.split()).request == expected
