"""Tests that run build commands as an unprivileged user, with a shell script as manage.py."""

import os
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command

from raftdjango.conf import DEPLOYING_VARIABLE
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import build_commands
from raftdjango.hosting.deploy.remote.system import StepFailed
from tests.raftdjango.hosting.deploy.remote.builder import USER

COLLECT = "collectstatic --no-input --skip-checks"


@pytest.fixture
def build():
    if os.geteuid() != 0:
        pytest.skip("only root can become another user")

    def build(*commands):
        release = {
            "id": root.name,
            "project_directory": ".",
            "environment": {"COLOR": "red"},
            "has_static_files": True,
            "build": commands,
        }
        build_commands.run_all(SimpleNamespace(name=USER, releases=root.parent), release)
        return (root / "log").read_text().splitlines()

    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        shutil.chown(root, USER)
        (root / ".venv/bin").mkdir(parents=True)
        (root / ".venv/bin/python").symlink_to("/bin/sh")
        (root / "manage.py").write_text('echo "$@" >> log')
        yield build


def test_collectstatic_runs_last_by_default(build):
    assert build("./manage.py compilemessages") == ["compilemessages --ignore=.venv", COLLECT]


def test_collectstatic_runs_where_it_is_listed(build):
    log = build("python manage.py collectstatic -i '*.scss'", "manage.py compress")
    assert log == [f"{COLLECT} -i *.scss", "compress"]


@pytest.mark.parametrize("prefix", ["python3 manage.py", "python ./manage.py"])
def test_other_spellings_of_a_management_command(prefix):
    assert build_commands.includes([f"{prefix} compilemessages"], "compilemessages")


def test_script_cannot_migrate_the_live_database(build, monkeypatch):
    value = build(f"sh -c 'python manage.py ${DEPLOYING_VARIABLE}'")[0]
    monkeypatch.setenv(DEPLOYING_VARIABLE, value)
    with pytest.raises(CommandError, match="applies the migrations itself"):
        call_command("migrate")


def test_command_has_the_user_and_the_environment_of_the_site(build):
    assert build("sh -c 'python manage.py $(id -un) $COLOR'")[0] == f"{USER} red"


@pytest.mark.parametrize(
    ("command", "advice"), [("false", "collectstatic' before it"), ("./missing", "PACKAGES")]
)
def test_failure_stops_the_build(build, command, advice):
    with pytest.raises(StepFailed, match=advice):
        build(command)


def test_command_that_does_not_finish_is_stopped(build, monkeypatch):
    monkeypatch.setattr(build_commands, "TIMEOUT_S", 0.01)
    with pytest.raises(StepFailed, match="must finish within"):
        build("tail -f manage.py")


def test_uploaded_translation_counts_as_outdated(build):
    build("touch -d 2020-01-01 a.mo a.po", "manage.py compilemessages", "test a.po -nt a.mo")


def test_compilemessages_gets_gettext():
    assert (
        "gettext" in Config(name="shop", nodes={}, build=["manage.py compilemessages"]).all_packages
    )


def test_other_commands_make_a_new_release(fleet):
    before = fleet.deploy(1)["release"]
    fleet.configure(build=["make"])
    assert fleet.deploy(1)["release"] != before
