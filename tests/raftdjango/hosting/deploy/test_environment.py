import os
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.hosting.deploy.environment import format_env_file, merge, parse_env_file
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.variable_values import VALUES


@given(st.lists(VALUES, max_size=5))
def test_parsing_reverses_formatting(values):
    variables = {f"V{number}": value for number, value in enumerate(values)}
    assert parse_env_file(format_env_file(variables), "site.env") == variables


def test_shell_reads_the_same_values(tmp_path):
    characters = "\"'\\`$%#~=; \t\né"
    values = ["", "$(false)", *(first + second for first in characters for second in characters)]
    variables = {f"V{number}": value for number, value in enumerate(values)}
    path = tmp_path / "site.env"
    path.write_text(format_env_file(variables), encoding="utf-8")
    output = subprocess.check_output(["/bin/sh", "-aec", '. "$0"; env -0', path], env={})
    found = dict(os.fsdecode(item).split("=", 1) for item in output.split(b"\0") if item)
    assert {name: found[name] for name in variables} == variables


def test_parses_a_handwritten_file():
    text = "# Mail\n\n  A='x \"y\"'\nB=\nC=plain"
    assert parse_env_file(text, "site.env") == {"A": 'x "y"', "B": "", "C": "plain"}


@pytest.mark.parametrize("line", ["export A=hunter2", "A=hunter2 b", 'A="hunter2', "A=hunter2\r"])
def test_ambiguous_line_is_rejected_without_being_shown(line):
    with pytest.raises(OperationAborted, match=r"Line 2 of site\.env") as error:
        parse_env_file(f"B=1\n{line}\n", "site.env")
    assert "hunter2" not in str(error.value)


def test_new_site_gets_the_secrets_that_were_not_given():
    merged = merge({"n1": {}, "n2": {}}, copied={"SECRET_KEY": "mine"}, removed=())
    assert merged.generated == ["RAFTDJANGO_SECRET", "MONITORING_TOKEN"]
    assert merged.variables["SECRET_KEY"] == "mine"


def test_existing_site_gets_no_new_secret():
    merged = merge({"n1": {}, "n2": {"RAFTDJANGO_SECRET": "old"}}, copied={}, removed=())
    assert merged.variables == {"RAFTDJANGO_SECRET": "old"}


def test_conflict_is_resolved_by_copying_the_variable():
    installed = {"n1": {"A": "1"}, "n2": {"A": "2"}}
    with pytest.raises(OperationAborted, match=r"on n1 and n2.*--env A"):
        merge(installed, copied={}, removed=())
    assert merge(installed, copied={"A": "3"}, removed=()).variables["A"] == "3"


def test_new_machines_get_the_variables_of_a_saved_file(new_fleet, tmp_path):
    file = tmp_path / "saved.env"
    file.write_text("RAFTDJANGO_NODE_ID=n9\r\nSECRET_KEY=saved-key\r\nUNUSED=1\r\n")
    fleet = new_fleet(1)
    fleet.deploy(1, env_file=str(file), removed_variables=["UNUSED"])
    lines = fleet.hosts["n1"].site.env_file.read_text().splitlines()
    assert {"RAFTDJANGO_NODE_ID=n1", "SECRET_KEY=saved-key"} <= set(lines)
    assert "UNUSED=1" not in lines


def test_a_file_does_not_replace_the_secrets_of_a_site(new_fleet, tmp_path, monkeypatch):
    file = tmp_path / "saved.env"
    file.write_text("SECRET_KEY=production-key\n")
    fleet = new_fleet(1)
    for _ in range(2):
        fleet.deploy(1, env_file=str(file))
    file.write_text("SECRET_KEY=development-key\n")
    with pytest.raises(OperationAborted, match="add: --env SECRET_KEY"):
        fleet.deploy(1, env_file=str(file), allow_downtime=True)
    monkeypatch.setenv("SECRET_KEY", "rotated-key")
    fleet.deploy(1, env_file=str(file), allow_downtime=True, copied_variables=["SECRET_KEY"])
    assert "SECRET_KEY=rotated-key" in fleet.hosts["n1"].site.env_file.read_text()


def test_a_variable_that_only_this_computer_has_is_named(new_fleet, monkeypatch):
    fleet = new_fleet(1)
    host = fleet.hosts["n1"]
    install = host.install

    def load_settings(release, *args):
        if "SHOP_TOKEN" not in release["environment"]:
            raise StepFailed("ImproperlyConfigured: Set the SHOP_TOKEN environment variable")
        return install(release, *args)

    monkeypatch.setattr(host, "install", load_settings)
    monkeypatch.setenv("SHOP_TOKEN", "token")
    with pytest.raises(OperationAborted, match="again with: --env SHOP_TOKEN"):
        fleet.deploy(1)
    fleet.deploy(1, copied_variables=["SHOP_TOKEN"])
