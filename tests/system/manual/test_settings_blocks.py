"""Tests that the manual's settings blocks extend a project's settings instead of replacing them."""

import ast
import re
import textwrap
from copy import deepcopy
from pathlib import Path

import pytest
from django.conf import global_settings

from raftdjango.conf import ENGINE
from raftdjango.settings import configure
from tests import ROOT

# The code blocks in docs/internals show raftdjango's own source code, not settings.
USER_PAGES = [page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "internals"]
PAGES = [ROOT / "README.md", *sorted(USER_PAGES)]
PYTHON_BLOCK = re.compile(r"^ *```python\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
REQUIRED = {
    "BASE_DIR": Path("/site"),
    "INSTALLED_APPS": ["shop"],
    "DATABASES": {"default": {"ENGINE": ENGINE, "NAME": "/own/own.db"}},
}
OWN = {
    "BASE_DIR": Path("/site"),
    "INSTALLED_APPS": ["shop", "rest_framework", "django_celery_results", "blog"],
    "DATABASES": {
        "default": {
            **REQUIRED["DATABASES"]["default"],
            "OPTIONS": {"timeout": 20},
            "ATOMIC_REQUESTS": True,
            "TEST": {"NAME": "/own/test.db"},
        },
        "legacy": {"ENGINE": "django.db.backends.mysql", "NAME": "legacy"},
    },
    "DATABASE_ROUTERS": ["own.Router"],
    "MIDDLEWARE": ["own.First", "own.Second"],
    "MEDIA_URL": "/uploads/",
    "STORAGES": {
        "default": {"BACKEND": "own.Storage"},
        "staticfiles": {"BACKEND": "own.ManifestStorage"},
        "reports": {"BACKEND": "own.Storage", "OPTIONS": {"location": "/reports"}},
    },
    "CELERY_BEAT_SCHEDULE": {"own": {"task": "shop.remind", "schedule": 60}},
    "RAFTDJANGO": {"VERIFY_HOURS": 1},
}
OWN_WITH_TUPLES = {
    name: tuple(value) if isinstance(value, list) else value for name, value in OWN.items()
}
CHANGED_ON_PURPOSE = {
    ("DATABASES", "default", "NAME"): {"from-postgresql.md", "tutorial.md"},
    # The bare setup starts from a project that does not use raftdjango yet.
    ("RAFTDJANGO", "VERIFY_HOURS"): {"README.md", "bare-setup.md"},
    ("DATABASE_ROUTERS",): {"bare-setup.md"},
    **{
        ("DATABASES", "default", key): {"from-postgresql.md"}
        for key in ("ENGINE", "OPTIONS", "ATOMIC_REQUESTS", "TEST")
    },
    ("STORAGES", "default", "BACKEND"): {
        "README.md",
        "adopt.md",
        "files.md",
        "settings.md",
    },
}


def assigned_settings(code):
    """Return the upper-case names that a block assigns to, or whose items it assigns to."""
    targets = []
    for statement in ast.parse(code).body:
        if isinstance(statement, ast.Assign):
            targets += statement.targets
        elif isinstance(statement, ast.AugAssign):
            targets.append(statement.target)
    nodes = [node for target in targets for node in ast.walk(target)]
    return {node.id for node in nodes if isinstance(node, ast.Name) and node.id.isupper()}


def settings_blocks():
    for page in PAGES:
        blocks = map(textwrap.dedent, PYTHON_BLOCK.findall(page.read_text()))
        blocks = [code for code in blocks if assigned_settings(code) or "globals()" in code]
        for number, code in enumerate(blocks):
            yield pytest.param(page.name, code, id=f"{page.name}-{number}")


BLOCKS = list(settings_blocks())


def run(code, project):
    """Run a block. All pages but the README assume that `configure()` has been called."""
    settings = deepcopy(project) | {"configure": configure}
    if '["ENGINE"] =' not in code:
        configure(settings)
    django_defaults = deepcopy(global_settings.STORAGES)
    exec(code.replace("from .settings import *", ""), settings)
    assert django_defaults == global_settings.STORAGES
    return settings


def lost_values(before, after, path=()):
    """Yield the path of each value in `before` that is missing from `after`, or is repeated."""
    if isinstance(before, dict):
        for key, value in before.items():
            if key in after:
                yield from lost_values(value, after[key], (*path, key))
            else:
                yield (*path, key)
    elif isinstance(before, list | tuple):
        if [item for item in after if item in before] != list(before):
            yield path
    elif before != after:
        yield path


def test_the_blocks_are_found():
    pages = {block.values[0] for block in BLOCKS}
    assert pages >= {"README.md", "celery.md", "files.md", "security.md", "testing.md"}


@pytest.mark.parametrize("project", [OWN, OWN_WITH_TUPLES], ids=["lists", "tuples"])
@pytest.mark.parametrize(("page", "code"), BLOCKS)
def test_a_block_keeps_the_projects_values(page, code, project):
    lost = lost_values(project, run(code, project))
    assert [path for path in lost if page not in CHANGED_ON_PURPOSE.get(path, ())] == []


@pytest.mark.parametrize(("page", "code"), BLOCKS)
def test_a_block_works_without_optional_settings_and_keeps_djangos_defaults(page, code):
    settings = run(code, REQUIRED)
    assert assigned_settings(code) <= settings.keys()
    if "STORAGES" in settings:
        assert settings["STORAGES"].keys() >= global_settings.STORAGES.keys()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_no_collection_is_assigned_outside_a_python_block(page):
    text = PYTHON_BLOCK.sub("", page.read_text())
    assert re.findall(r"\b[A-Z][A-Z_]+(?:\[[^ ]+\])* [|+]?= [\[{].*", text) == []
