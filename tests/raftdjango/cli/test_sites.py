"""A command finds the project and the site that the user means, or stops."""

import pytest

from raftdjango.cli.sites import find_manage_py, select_settings
from raftdjango.ops.errors import UsageError
from tests.raftdjango.init.small_project import SmallProject

CALL = "configure_production(globals())"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    return SmallProject(tmp_path / "shop", None)


def select(project, site=None):
    return select_settings(project.root / "manage.py", site)


@pytest.mark.parametrize("name", ["production", "prod", "settings_production"])
def test_sites_of_release_0_6_need_no_record(project, name):
    project.add_module(name, CALL)
    project.add_module("staging", CALL)
    project.append("venv/pyvenv.cfg")
    project.append("venv/production.py", CALL)
    assert select(project) == f"mysite.{name}"
    assert select(project, "staging") == select(project, "mysite.staging") == "mysite.staging"


@pytest.mark.parametrize(("base", "other"), [("production", "staging"), ("staging", None)])
def test_cluster_module_is_the_site_that_it_extends(project, base, other):
    project.append("mysite/cluster.py", f"from .{base} import *  # noqa: F403", CALL)
    assert select(project, base) == "mysite.cluster"
    with pytest.raises(UsageError, match="are not known"):
        select(project, other)


@pytest.mark.parametrize("modules", [[], ["staging"], ["prod", "production"]])
def test_unclear_site_is_an_error_whose_advice_works(project, modules):
    for name in modules:
        project.add_module(name, CALL)
    with pytest.raises(UsageError, match="are not known") as error:
        select(project)
    project.append("raftdjango.toml", str(error.value).partition("raftdjango.toml:")[2])
    assert select(project) == "mysite.production"


def test_record_from_a_windows_editor_takes_precedence(project):
    project.add_module("production", CALL)
    text = '[sites.production]\r\nsettings = "mysite.live"\r\n'
    (project.root / "raftdjango.toml").write_bytes(text.encode("utf-8-sig"))
    assert select(project) == "mysite.live"


@pytest.mark.parametrize(
    "content",
    [
        b"[sites",
        b"sites = 1",
        b'[site.production]\nsettings = "a.b"',
        b'[sites]\nproduction = "a.b"',
        b'[sites.production]\nsettings = "live.py"',
        "[sites]".encode("utf-16"),
    ],
)
def test_invalid_record_is_never_ignored(project, content):
    project.add_module("production", CALL)
    (project.root / "raftdjango.toml").write_bytes(content)
    with pytest.raises(UsageError, match="two lines like these"):
        select(project)


@pytest.mark.parametrize("site", ["", "stagign", "mysite/staging.py"])
def test_wrong_site_does_not_become_production(project, site):
    project.add_module("production", CALL)
    with pytest.raises(UsageError, match="--site"):
        select(project, site)


def test_exported_settings_of_another_site_require_a_choice(project, monkeypatch):
    project.add_module("production", CALL)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.settings")
    assert select(project) == "mysite.production"
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.staging")
    with pytest.raises(UsageError, match=r"'--site production' or '--site mysite\.staging'"):
        select(project)
    assert select(project, "production") == "mysite.production"


def test_project_is_found_from_anywhere_in_its_repository(project, tmp_path):
    (tmp_path / ".git").mkdir()
    (tmp_path / "docs").mkdir()
    for start in (tmp_path, tmp_path / "docs", project.root, project.root / "mysite"):
        assert find_manage_py(start) == project.root / "manage.py"


def test_project_of_another_repository_is_not_used(project, tmp_path):
    project.append(".git")
    project.append("other/.git")
    for start in (tmp_path, project.root / "other"):
        with pytest.raises(UsageError, match="There is no manage"):
            find_manage_py(start)


def test_sibling_project_is_not_preferred_to_a_nearer_project(project, tmp_path):
    (tmp_path / ".git").mkdir()
    blog = SmallProject(tmp_path / "blog/src", None)
    assert find_manage_py(tmp_path / "blog") == blog.root / "manage.py"
    SmallProject(tmp_path / "blog/legacy", None)
    with pytest.raises(UsageError, match="There is no manage"):
        find_manage_py(tmp_path / "blog")
