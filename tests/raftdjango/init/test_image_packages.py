"""An image gets the same packages from a lock file as a deploy to servers does."""

from types import SimpleNamespace

import pytest

from raftdjango.init.image import Image

pytestmark = pytest.mark.extended

MAIN = '[[package]]\ngroups = ["main", "dev"]\n'
PRODUCTION = '[[package]]\ngroups = ["production"]\n[extras]\nprod = []\ndocs = []\n'


def dockerfile(directory, lock_name, lock, pyproject):
    (directory / lock_name).write_text(lock)
    (directory / "pyproject.toml").write_text(pyproject)
    image = Image(
        settings=SimpleNamespace(module="settings", apps=[]),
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
