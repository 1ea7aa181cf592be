"""Tests that the result of `init` works in a fresh clone, in another directory."""

import re
import subprocess

import pytest

from tests.support.harness.forked_python import run_python_text

pytestmark = [pytest.mark.cluster, pytest.mark.needs("git")]

PRODUCTION = ["--domain=example.com", "--machines=a,b,c", "--backups=none", "--alerts=none"]


def check_out(directory):
    for arguments in (["init"], ["add", "."], ["checkout-index", "-a", f"--prefix={directory}/"]):
        subprocess.run(["git", *arguments], check=True, capture_output=True)


def test_init_avoids_a_production_module_that_git_ignores(site, tmp_path):
    site.append("mysite/.gitignore", "*", "!__init__.py", "!settings.py", "!urls.py", "!wsgi.py")
    site.init("--yes", "--no-cache", "--no-uploads", *PRODUCTION)
    check_out(tmp_path)
    assert "cluster_settings" in (tmp_path / "raftdjango.toml").read_text()
    assert run_python_text(["-c", "import cluster_settings"], cwd=tmp_path).returncode == 0
    site.init("--yes")
    assert not (site.root / "mysite/production.py").exists()


def test_ignored_production_module_needs_another_name(site, tmp_path):
    site.append(".gitignore", "cluster_settings.py", "production.py", "*.toml")
    output = site.rejection("--yes", *PRODUCTION)
    assert "('cluster_settings.py' in .gitignore, line 1)" in output
    option = re.search(r"--production-settings \w+", output)[0].split()
    site.init("--yes", "--no-cache", "--no-uploads", *PRODUCTION, *option)
    check_out(tmp_path)
    assert (tmp_path / "raftdjango.toml").exists()
    assert run_python_text(["-c", f"import {option[1]}"], cwd=tmp_path).returncode == 0


@pytest.mark.parametrize("remedy", ["commit", "include"])
def test_production_cannot_require_an_ignored_module(site, remedy):
    site.append(".gitignore", "private/")
    site.append("private/keys.py", "TOKEN = 1")
    site.add_settings("from private.keys import TOKEN")
    output = site.rejection("--yes", *PRODUCTION)
    if remedy == "commit":
        subprocess.run(["sh", "-c", re.search(r"git init .+?\.py", output)[0]], check=True)
    else:
        site.add_settings(re.search(r"RAFTDJANGO = .+?}}", output)[0])
    assert "fresh clone" not in site.plan(*PRODUCTION)


def test_existing_production_module_is_never_exposed(site):
    site.append(".gitignore", "production.py")
    site.add_module("production")
    assert "git add --force mysite/production.py" in site.rejection("--yes", *PRODUCTION)


def test_personal_settings_get_a_note(site):
    site.append(".gitignore", "settings.py")
    assert "Other checkouts will not get mysite/settings.py" in site.plan()


def test_differences_in_a_clone_get_notes(site):
    site.append(".gitignore", "local.py")
    site.append("mysite/local.py", "import os", "os.environ['TOKEN'] = 'a'")
    site.add_settings(
        "try: from .local import *",
        "except ImportError: pass",
        "TOKEN = os.environ['TOKEN']",
        f"DATABASES['default']['NAME'] = '{site.root}/db.sqlite3'",
    )
    output = site.plan(*PRODUCTION)
    assert "Git ignores mysite/local.py" in output
    assert "environment variables: TOKEN." in output
    assert f"would use the database {site.root}/db.sqlite3" in output


def test_directory_that_exists_only_here_gets_a_note(site):
    (site.root / "plugins").mkdir()
    site.add_settings("PLUGINS = os.listdir(BASE_DIR / 'plugins')")
    assert "would not load in a fresh clone. FileNotFoundError" in site.plan(*PRODUCTION)


def test_database_path_is_relative_even_if_base_dir_is_a_string(site):
    site.add_settings("BASE_DIR = str(BASE_DIR)")
    site.add_module("dev")
    site.add_module("production", 'DATABASES["default"]["ENGINE"] = "django.db.backends.mysql"')
    site.append("requirements.txt", "mysqlclient", "uWSGI")
    output = site.plan("--settings=mysite.dev", *PRODUCTION)
    assert 'database=pathlib.Path(__file__).resolve().parents[1] / "db.sqlite3"' in output
    assert "the database driver mysqlclient" in output
    assert "the web server uwsgi" in output


def test_directory_of_a_new_module_must_exist(site):
    options = [*PRODUCTION, "--production-settings=ops.live"]
    assert "the directory ops does not exist" in site.rejection("--yes", *options)
    (site.root / "ops").mkdir()
    assert "fresh clone" not in site.plan(*options)


def test_tracked_database_is_not_mistaken_for_a_hard_coded_path(site, tmp_path):
    site.sql("CREATE TABLE note (id INTEGER PRIMARY KEY);")
    check_out(tmp_path)
    output = site.plan("--container", "--domain=example.com", "--backups=none", "--alerts=none")
    assert "Git tracks db.sqlite3" in output
    assert "would use the database" not in output
