"""The real uv accepts the edited requirements. It runs offline, with stubs for other packages."""

import os
import sys
import venv
from importlib import metadata

import pytest

from raftdjango.init.requirements import RequirementsError, environment, plan_requirements, wheels

pytestmark = pytest.mark.extended


def publish(directory, name, version, *requirements):
    text = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    text += "".join(f"Requires-Dist: {requirement}\n" for requirement in requirements)
    wheels.Wheel(name, version, "", lambda _: ({}, {"METADATA": text.encode()})).write(directory)


@pytest.fixture(scope="module")
def index(tmp_path_factory):
    directory = tmp_path_factory.mktemp("index")
    for package in environment.dependencies("raftdjango", ["celery", "deploy"]):
        if package.name not in ("django", "django-celery-beat"):
            publish(directory, package.name, metadata.version(package.name))
    for version in ("6.0", "6.1", "6.1.1"):
        publish(directory, "django", version)
    publish(directory, "django-celery-beat", "2.9.0", "Django<6.1,>=2.2")
    publish(directory, "outdated", "1", "Django<6.1")
    publish(directory, "server", "1")
    publish(directory, "server", "2")
    return directory / "vendor"


@pytest.fixture(params=["requirements.txt", "uv.lock"])
def installed(request, project, index, tmp_path, monkeypatch):
    """Activate an environment with Django 6.1, and return a function that lists its packages."""
    uv = environment.find_uv()
    for name in list(os.environ):
        if name.startswith(("PIP_", "UV_")):
            monkeypatch.delenv(name)
    config = tmp_path / "uv.toml"
    config.write_text(f'no-index = true\nfind-links = ["{index}"]\ncache-dir = "{tmp_path}/cache"')
    monkeypatch.setenv("UV", uv)
    monkeypatch.setenv("UV_CONFIG_FILE", str(config))
    monkeypatch.setenv("UV_OFFLINE", "1")
    prefix = tmp_path / "venv"
    venv.create(prefix, symlinks=True)
    monkeypatch.setattr(sys, "prefix", str(prefix))
    monkeypatch.setattr(sys, "executable", str(prefix / "bin/python"))

    def list_packages():
        found = map(metadata.Distribution.at, prefix.glob("lib/*/site-packages/*.dist-info"))
        return {package.name: package.version for package in found}

    monkeypatch.setattr(environment, "find_spec", lambda name: None)
    monkeypatch.setattr(environment, "django_version", lambda: list_packages()["django"])
    monkeypatch.setattr(environment, "installed_version", lambda name: list_packages().get(name))
    monkeypatch.setattr(environment, "is_installed", lambda wanted: wanted.name in list_packages())
    environment.install(["django==6.1"], project)
    if request.param == "uv.lock":
        (project / "pyproject.toml").write_text(
            '[project]\nname = "site"\nversion = "1"\ndependencies = ["django", "server==1"]\n'
        )
        environment.run([uv, "lock", "--upgrade-package", "django==6.1"], project)
    else:
        (project / "requirements.txt").write_text("server==1\n")
    return list_packages


def set_up(root, package):
    plan = plan_requirements(root, extras={"celery"}, packages={package}, production=True)
    assert not plan.manual_lines
    for path, content in plan.edits.items():
        path.write_bytes(content)
    plan.finish(print)
    return plan


@pytest.mark.slow
def test_celery_is_installed_and_deployed_with_a_django_that_beat_excludes(project, installed):
    root = project / "src"
    root.mkdir()
    set_up(root, "server[standard]")
    expected = {"django": "6.1", "django-celery-beat": "2.9.0+raftdjango", "server": "1"}
    assert expected.items() <= installed().items()
    plan = set_up(root, "server[standard]")
    assert (plan.edits, plan.steps) == ({}, [])

    moved = project.rename(project.with_name("release"))
    if plan.deploy_file == "../uv.lock":
        command = ["sync", "--locked", "--no-default-groups"]
    else:
        command = ["pip", "install", "--exact", "--reinstall", "-r", plan.deploy_file]
    environment.run([environment.find_uv(), *command, "--python", sys.executable], moved / "src")
    deployed = installed()
    assert expected.items() <= deployed.items()
    assert {"raftdjango", "celery"} <= deployed.keys()


def test_package_that_would_downgrade_django_is_an_error(project, installed):
    with pytest.raises(RequirementsError, match=r"depends? on\s+django<6\.1"):
        set_up(project, "outdated")
    assert installed()["django"] == "6.1"


@pytest.mark.parametrize("installed", ["uv.lock"], indirect=True)
def test_lock_file_is_deployed_without_an_export(project, installed):
    assert set_up(project, "server").deploy_file == "uv.lock"
    assert not list(project.glob("*.txt"))
