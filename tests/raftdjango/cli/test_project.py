"""The console script loads a project through its manage.py, in a real process."""

import os
import subprocess
import sys

import pytest

from tests import ROOT
from tests.raftdjango.init.small_project import MANAGE_PY, SmallProject

pytestmark = pytest.mark.extended


@pytest.fixture
def project(tmp_path):
    project = SmallProject(tmp_path, None)
    project.add_settings("from raftdjango.settings import *", "configure(globals())")
    for name in ("production", "staging"):
        project.add_module(
            name,
            'print("Loading", os.environ["FROM_DOTENV"])',
            f'configure_production(globals(), name="shop", domain="{name}.test",',
            '    machines={"n1": "127.0.0.1"}, backups=None, alerts=None)',
        )
    (tmp_path / "manage.py").write_text(f'import os; os.environ["FROM_DOTENV"] = "1"\n{MANAGE_PY}')
    project.append("bin/ssh", "#!/bin/sh", "echo Connection refused >&2", "exit 255")
    (tmp_path / "bin/ssh").chmod(0o755)
    return project


def run(project, *words):
    return subprocess.run(
        [sys.executable, "-m", "raftdjango", *words],
        cwd=project.root / "mysite",
        env={"PATH": f"{project.root}/bin:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    ("options", "site"), [([], "production"), (["--site", "staging"], "staging")]
)
def test_command_names_its_site_and_keeps_its_output_clean(project, options, site):
    result = run(project, *options, "releases")
    assert f"Site: {site}.test on 127.0.0.1 (mysite.{site})\n" in result.stderr
    assert "Connection refused" in result.stderr
    assert (result.returncode, result.stdout) == (1, "")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ('os.environ["STRIPE_KEY"]', "export STRIPE_KEY=VALUE"),
        ("import stripe_client", "Activate the project's virtual environment"),
        ("import raftdjango.celery.maintenance", '"To upgrade" in the changelog'),
        ("from raftdjango.transaction import serializable", '"To upgrade" in the changelog'),
        ("INSTALLED_APPS = []", "do not use raftdjango"),
    ],
)
def test_project_that_cannot_be_loaded_gets_advice(project, line, advice):
    project.append("mysite/production.py", line)
    result = run(project, "releases")
    assert result.returncode
    assert advice in result.stderr
    assert "Traceback" not in result.stderr


def test_manage_py_cannot_redirect_a_command_to_another_site(project):
    lines = [
        'import os; os.environ.update(DJANGO_SETTINGS_MODULE="mysite.production", FROM_DOTENV="1")',
        "from django.conf import settings; settings.DEBUG",
    ]
    (project.root / "manage.py").write_text("\n".join([*lines, MANAGE_PY]))
    result = run(project, "releases", "--site=staging")
    assert "has loaded other settings than mysite.staging" in result.stderr
    assert "Connection refused" not in result.stderr


def test_manage_py_that_restarts_itself_does_not_run_the_released_command(project):
    lines = [
        "import os, sys",
        'if "FROM_DOTENV" not in os.environ:',
        '    os.environ["FROM_DOTENV"] = "1"',
        "    os.execv(sys.executable, [sys.executable, *sys.argv])",
    ]
    (project.root / "manage.py").write_text("\n".join([*lines, MANAGE_PY]))
    result = run(project, "releases")
    assert result.returncode == 2
    assert "Connection refused" not in result.stderr


def test_adopt_is_local_in_a_project_without_a_site(tmp_path):
    project = SmallProject(tmp_path, None)
    project.add_settings(
        'INSTALLED_APPS = ["raftdjango"]',
        'DATABASES["default"]["ENGINE"] = "raftdjango.backends.sqlite3"',
    )
    project.sql("CREATE TABLE note (id INTEGER PRIMARY KEY)")
    result = run(project, "adopt")
    assert "db.sqlite3 has been adopted" in result.stdout, result.stderr


def test_apps_get_a_secret_key_on_the_operators_computer(project):
    project.append("mysite/production.py", 'assert SECRET_KEY, "The key is empty."')
    assert "Site: production.test" in run(project, "releases").stderr


@pytest.mark.parametrize(
    "line",
    [
        "manage.py raftsite",
        "manage.py raftsite status --settings mysite.production",
        "manage.py raftsite manage shell --command pass",
        "manage.py raftctl deploy --yes --release previous --settings mysite.production",
        "manage.py raftctl systemd units --legacy",
        "-m raftdjango raftsite status",
        "-m raftdjango raftctl deploy --yes --settings mysite.settings",
    ],
)
def test_a_removed_command_points_to_the_changelog(project, line):
    result = subprocess.run(
        [sys.executable, *line.split()],
        cwd=project.root,
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 2, result.stderr
    assert "has been removed" in result.stderr
    assert '"To upgrade" in the changelog' in result.stderr
