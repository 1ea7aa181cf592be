"""Each reader gets a command in the spelling that works for that reader."""

import re
import subprocess

import pytest

from raftdjango.utils import advice
from raftdjango.utils.manual import help_command
from tests import ROOT

PACKAGE = ROOT / "raftdjango"
FORMATS = ("entries", "sql", "system_tables", "wire")


def test_apply_results_do_not_depend_on_the_machine():
    packages = ["node/applier", *(f"formats/{name}" for name in FORMATS)]
    users = [
        path.name
        for package in packages
        for path in (PACKAGE / package).rglob("*.py")
        if re.search(r"utils(\.| import .*)advice|\braftctl\(", path.read_text())
    ]
    # The errors of `file_check.py` stop the node, and never become apply results.
    assert users == ["file_check.py"]


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv(advice.SERVICE_VARIABLE, "my-shop-raftnode")

    def install(name, script='echo "${0##*/}" "$@"'):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    return install


def test_a_site_that_was_set_up_by_hand_has_its_own_tools(install):
    assert advice.reader() is advice.OWN_TOOLS
    assert advice.command("start") == "systemctl start my-shop-raftnode"
    assert advice.instruction("logs", "--service", "web", node="n2") == (
        "run 'journalctl -u my-shop-web' on n2"
    )
    install("my-shop-manage")
    assert advice.reader() is advice.SERVER


def test_a_script_on_a_deployed_machine_can_run_a_follow_up_command(install):
    install("my-shop-manage")
    line = advice.follow_up_command("restore", 7, "--missing-rows", "Order")
    output = subprocess.check_output(["/bin/sh", "-c", line], text=True)
    assert output == "my-shop-manage raftctl restore 7 --missing-rows Order\n"


def test_the_shell_receives_each_argument_unchanged(install):
    install("manage.py", 'printf "%s|" "$@"')
    words = ["a b", "it's", "$HOME", "*", "tab\there"]
    line = advice.OWN_TOOLS.command("manage", *words)
    assert line.isprintable()
    assert subprocess.check_output(["/bin/bash", "-c", line], text=True).split("|")[:-1] == words


def test_advice_selects_the_node_with_the_operators_own_command(install, monkeypatch):
    monkeypatch.delenv(advice.SERVICE_VARIABLE)
    monkeypatch.setenv(advice.NODE_ID_VARIABLE, "n1")
    monkeypatch.setenv("RAFTDJANGO_MANAGE_COMMAND", "NODE={node} py manage.py")
    install("py", 'echo "$NODE" "$@"')
    line = advice.command("start", node="n3")
    assert subprocess.check_output(["/bin/sh", "-c", line], text=True) == "n3 manage.py raftnode\n"
    assert advice.instruction("start", node="n3") == f"run '{line}'"
    assert advice.instruction("status") == "run 'NODE=n1 py manage.py raftctl status'"
    assert advice.instruction("remove", "n1", node=advice.ANOTHER) == (
        "run 'NODE=NODE py manage.py raftctl remove n1' on another member"
    )
    assert help_command("down") == "NODE=n1 py manage.py raftctl help down"

    monkeypatch.setenv("RAFTDJANGO_MANAGE_COMMAND", "py manage.py")
    assert advice.instruction("start", node="n3") == "run 'py manage.py raftnode' on n3"


READERS = {
    "computer": {advice.SITE_OPTION_VARIABLE: "--site qa"},
    "server": {advice.SERVICE_VARIABLE: "my-shop-raftnode", advice.NODE_ID_VARIABLE: "n1"},
    "container": {advice.LOCAL_VARIABLE: "1"},
    "own tools": {},
    "--local": {advice.SITE_OPTION_VARIABLE: "--local"},
}


@pytest.mark.parametrize(
    ("reader", "words", "node", "expected"),
    [
        ("computer", ["recover"], "n2", "run 'raftdjango recover --site qa --node n2'"),
        ("computer", ["status"], "n2", "run 'raftdjango status --site qa'"),
        (
            "computer",
            ["vacuum"],
            advice.EACH,
            "run 'raftdjango vacuum --site qa --node NODE' for each machine",
        ),
        (
            "server",
            ["recover"],
            None,
            "run 'raftdjango recover --site shop.qa --node n1' on your computer",
        ),
        (
            "server",
            ["raftctl", "restore", "a b"],
            "n2",
            "run \"raftdjango manage --site shop.qa --node n2 raftctl restore 'a b'\" on your "
            "computer",
        ),
        ("container", ["recover"], "n2", "run 'raftdjango recover' in the container of n2"),
        ("container", ["deploy"], None, "build a new image and update the containers"),
        ("own tools", ["recover"], "n2", "run 'manage.py raftctl recover' on n2"),
        ("own tools", ["start"], advice.HERE, "run 'manage.py raftnode' on this machine"),
        (
            "own tools",
            ["import", "old", "--replace"],
            None,
            "run 'manage.py raftctl import old --replace'",
        ),
        (
            "--local",
            ["restore", "latest"],
            None,
            "run 'raftdjango restore --local latest'",
        ),
        ("own tools", ["backup", "new"], None, "run 'manage.py raftctl backup new --all'"),
        (
            "--local",
            ["restore", "7", "--missing-rows", "Order"],
            None,
            "run 'raftdjango restore --local 7 --missing-rows Order'",
        ),
    ],
)
def test_each_reader_gets_its_own_spelling(install, monkeypatch, reader, words, node, expected):
    install("my-shop-manage")
    monkeypatch.delenv(advice.SERVICE_VARIABLE)
    for name, value in {"DJANGO_SETTINGS_MODULE": "shop.qa", **READERS[reader]}.items():
        monkeypatch.setenv(name, value)
    assert advice.instruction(*words, node=node) == expected
