"""An image gets the same packages from a lock file as a deploy to servers does."""

from types import SimpleNamespace

import pytest

from raftdjango.init import image as image_module
from raftdjango.init.image import Image

pytestmark = pytest.mark.extended

MAIN = '[[package]]\ngroups = ["main", "dev"]\n'
PRODUCTION = '[[package]]\ngroups = ["production"]\n[extras]\nprod = []\ndocs = []\n'


def dockerfile(directory, lock_name, lock, pyproject):
    (directory / lock_name).write_text(lock)
    (directory / "pyproject.toml").write_text(pyproject)
    image = Image(
        settings=SimpleNamespace(module="settings", apps=[], port=8000),
        required_variables=[],
        project_directory=directory,
        requirements=directory / lock_name,
        requirements_text=lock,
        context=directory,
        build_commands=[],
        own_dockerfiles=[],
    )
    return image._dockerfile()


@pytest.mark.parametrize(
    ("lock", "name", "options"),
    [
        (MAIN, "not-installed", "--only=main --no-root"),
        (MAIN + PRODUCTION, "pytest", "--only=main --only=production --extras=prod"),
    ],
)
def test_poetry_installs_what_production_needs(tmp_path, lock, name, options):
    text = dockerfile(tmp_path, "poetry.lock", lock, f'project.name = "{name}"')
    assert f"/poetry install {options}\n" in text


def test_uv_installs_what_production_needs(tmp_path):
    text = dockerfile(tmp_path, "uv.lock", "", "[dependency-groups]\nprod = []\nlint = []")
    assert "uv sync --frozen --inexact --no-cache --no-default-groups --group=prod\n" in text


def test_uv_uses_the_python_of_the_image(tmp_path):
    assert "UV_PYTHON=/usr/local/bin/python " in dockerfile(tmp_path, "uv.lock", "", "")


@pytest.mark.parametrize(
    ("constraint", "version"),
    [
        *((text, "3.12") for text in ("", ">= 3.12.3", "~=3.12.1", "==3.12.*", "^3.12", "~3.12.1")),
        *((text, "3.12") for text in (">=3.11,<3.13", "!=3.12.1", "3.11.9 || 3.12.*")),
        *((text, "3.12.3") for text in ("==3.12.3", "3.12.3", ">=3.11, <3.12.5", "<= 3.12.3")),
    ],
)
@pytest.mark.parametrize(
    ("lock_name", "lock", "pyproject"),
    [
        ("uv.lock", 'requires-python = "{}"', ""),
        ("poetry.lock", MAIN, 'tool.poetry.dependencies.python = "{}"'),
        ("requirements.txt", "-e .", 'project.requires-python = "{}"'),
    ],
    ids=["uv", "poetry", "pip"],
)
def test_image_has_the_latest_patch_release_that_the_project_allows(
    tmp_path, monkeypatch, lock_name, lock, pyproject, constraint, version
):
    monkeypatch.setattr(image_module, "sys", SimpleNamespace(version_info=(3, 12, 3)))
    text = dockerfile(tmp_path, lock_name, lock.format(constraint), pyproject.format(constraint))
    assert text.startswith(f"FROM python:{version}-slim\n")


@pytest.mark.parametrize(
    ("lock_name", "setting", "requirement"),
    [
        ("uv.lock", 'uv.required-version = "0.9.0"', "uv==0.9.0"),
        ("uv.lock", 'uv.required-version = ">=0.9, <0.10"', "'uv<0.10,>=0.9'"),
        ("poetry.lock", 'poetry.requires-poetry = "~2.1"', "'poetry~=2.1.0'"),
        ("poetry.lock", 'poetry.requires-poetry = "2.1.* || 2.3.*"', "'poetry==2.1.*'"),
        ("poetry.lock", 'poetry.requires-poetry = "*"', "poetry"),
    ],
)
def test_image_installs_the_required_package_manager(tmp_path, lock_name, setting, requirement):
    text = dockerfile(tmp_path, lock_name, MAIN, f"tool.{setting}")
    assert f"pip install --no-cache-dir {requirement} &&" in text
