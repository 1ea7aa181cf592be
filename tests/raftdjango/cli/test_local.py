"""A command acts on the local node only if it is told to, or if there is no site to reach."""

import os
import shlex
from pathlib import Path
from unittest import mock

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli import local
from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.command import Origin
from raftdjango.cli.commands.secrets import Secrets
from raftdjango.cli.commands.systemd import Systemd
from raftdjango.ops.errors import UsageError
from raftdjango.utils import advice
from tests.raftdjango.cli.script import parse, start_locally


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (tmp_path / "manage.py").touch()
    monkeypatch.chdir(tmp_path)


def is_local(line):
    name, *words = line.split()
    return local.is_selected(COMMANDS[name], parse(name, *words), Path("manage.py").absolute())


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("raftdjango.toml", '[sites.production]\nsettings = "live"'),
        ("raftdjango.toml", '[sites.staging]\nsettings = "live"'),
        ("live.py", "configure_production(globals())"),
        ("live.py", "raftdjango.settings.configure_production(globals())"),
        ("live.py", "from raftdjango.settings import configure_production as configure"),
        ("live.py", 'RAFTDJANGO["DEPLOY"] = {"NAME": "shop"}'),
        ("live.py", 'RAFTDJANGO.update(DEPLOY={"NAME": "shop"})'),
    ],
)
def test_local_is_implied_only_without_any_site(file, text):
    Path("settings.py").write_text("# We will call configure_production() later.")
    assert is_local("status")
    assert not any(map(is_local, ["status --site staging", "status --node n2", "deploy"]))
    assert not is_local("backup copy --trust-new-hosts")
    Path(file).write_text(text)
    assert not is_local("status")
    assert is_local("status --local")
    assert is_local("systemd units")


def test_a_container_never_takes_another_sites_settings_for_its_own(monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_LOCAL", "1")
    assert is_local("restore latest")
    assert not is_local("restore latest --settings mysite.staging")
    assert is_local("restore latest --settings mysite.other --local")


@pytest.mark.parametrize("value", ["", "0"])
def test_the_variable_can_be_turned_off(monkeypatch, value):
    Path("live.py").write_text("configure_production(globals())")
    monkeypatch.setenv("RAFTDJANGO_LOCAL", value)
    assert not is_local("status")
    assert advice.reader() is not advice.CONTAINER


def test_a_container_is_not_guessed(monkeypatch):
    Path("live.py").write_text("configure_production(globals())")
    monkeypatch.setenv("container", "podman")
    assert not is_local("status")
    monkeypatch.setenv("RAFTDJANGO_LOCAL", "1")
    assert is_local("status")
    assert not any(map(is_local, ["status --site staging", "deploy", "rollback"]))
    with pytest.raises(UsageError, match="cannot be combined with --site"):
        is_local("status --local --site staging")


def test_a_path_is_relative_to_the_directory_where_it_was_typed(tmp_path):
    (tmp_path / "app").mkdir()
    os.chdir("app")
    arguments, variables = start_locally("systemd", "units", "--static-dir=static")
    assert Path.cwd() == tmp_path
    with mock.patch.dict(os.environ, variables), mock.patch.object(Systemd, "run_here") as run:
        call_command(*arguments)
        assert Origin.VARIABLE not in os.environ
    assert run.call_args.args[0].static_directories == [tmp_path / "app/static"]
    # The directory of one command must not outlive it.
    assert parse(Secrets.name, "saved").file == tmp_path / "saved"


def test_manage_passes_its_arguments_on():
    words = shlex.split("shell -c 'print(1)' --local --traceback -v 2")
    assert start_locally("manage", "--local", *words)[0] == words


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("set-aside --node n2", "This machine is not n2"),
        ("set-aside --site staging", "cannot be combined with --site"),
        ("rollback", "does not run on a node"),
        ("manage shell", "management command itself"),
    ],
)
def test_raftctl_does_not_ignore_what_needs_ssh(line, error):
    with pytest.raises(CommandError, match=error) as raised:
        call_command("raftctl", *line.split())
    assert raised.value.returncode == 2
