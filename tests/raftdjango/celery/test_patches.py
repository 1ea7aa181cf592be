"""Tests that the table of the Celery internals that raftdjango uses is complete.

A system check must report any internal that the installed Celery does not have.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import FunctionType

import celery
import pytest
from celery import Celery
from celery.worker.request import Request
from django.core.exceptions import ImproperlyConfigured

from raftdjango.celery import patches
from raftdjango.celery.checks import check_celery
from raftdjango.celery.patches import FEATURES, NEWEST_TESTED
from tests import ROOT
from tests.raftdjango.integration.patches.product_source import (
    PRODUCT,
    importable_files,
    is_self,
    last_part,
    module_of,
)

pytestmark = pytest.mark.extended

LIBRARIES = ("celery", "kombu", "billiard", "django_celery_beat", "django_celery_results")
CELERY_OBJECTS = {"consumer", "pool", "request", "task_consumer"}
"""The variables in which the broker keeps the objects of a Celery worker."""
OF_OTHERS = {"_meta", "_state"}
"""Private names that the Celery libraries also use, but that we access on Django's models."""
KNOWN = {last_part(name) for feature in FEATURES for name in feature.names}


@cache
def modules() -> dict[str, ast.Module]:
    return {
        module_of(str(path.relative_to(PRODUCT))): ast.parse(path.read_text())
        for path in importable_files(PRODUCT / "celery")
    }


def private_names(*paths: Path) -> set[str]:
    return {name for path in paths for name in re.findall(r"\b_[A-Za-z]\w*", path.read_text())}


def is_theirs(module: str) -> bool:
    return module.split(".", maxsplit=1)[0] in LIBRARIES


def assigned_attributes(tree: ast.Module) -> Iterator[str]:
    """Yield the attributes that a module sets on a worker or on objects imported from Celery."""
    owners = CELERY_OBJECTS | {
        alias.asname or alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
        if is_theirs(getattr(node, "module", None) or alias.name)
    }
    for node in ast.walk(tree):
        is_assigned = isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load)
        if is_assigned and ast.unparse(node).split(".")[0] in owners:
            yield node.attr


def test_the_table_has_exactly_the_attributes_that_the_code_replaces() -> None:
    assigned = {name for tree in modules().values() for name in assigned_attributes(tree)}
    assigned -= {"current_app"}  # The admin sets this attribute on Django's request.
    assert assigned == {
        last_part(name) for feature in FEATURES for name in feature.instance_patches
    }


def test_the_table_has_every_private_name_that_the_code_uses() -> None:
    packages = [Path(str(import_module(name).__file__)).parent for name in LIBRARIES]
    theirs = private_names(*(path for package in packages for path in package.rglob("*.py")))
    used = set()
    for module, tree in modules().items():
        attributes = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute)]
        own = {node.attr for node in attributes if is_self(node.value)}
        used |= {node.attr for node in attributes} - own
        for node in tree.body:
            if isinstance(node, ast.ClassDef):
                bases = getattr(import_module(module), node.name).__mro__
                inherited = {n for base in bases if is_theirs(base.__module__) for n in vars(base)}
                used |= inherited & set(re.findall(r"\w+", ast.unparse(node)))
    assert (used & theirs) - OF_OTHERS <= KNOWN


def test_every_patch_found_in_celery_is_in_the_table() -> None:
    for module in modules():
        import_module(module)
    found = set()
    for module in [loaded for name, loaded in sys.modules.items() if is_theirs(name)]:
        classes = [member for member in vars(module).values() if issubclass(type(member), type)]
        for owner in (module, *(cls for cls in classes if is_theirs(cls.__module__))):
            for name, value in vars(owner).items():
                code = value.__code__ if type(value) is FunctionType else None
                if code and ROOT / "raftdjango" in Path(code.co_filename).parents:
                    found.add(name)
    made = [feature for feature in patches.patched if not feature.workers_only]
    assert found == {last_part(name) for feature in made for name in feature.patches}


def test_the_manual_lists_the_patches() -> None:
    section = (ROOT / "docs/ref/django.md").read_text().partition("\n## Patches to Celery\n")[2]
    assert re.findall(r"^\| (`.*?) \| (.*?) \|", section, re.MULTILINE) == [
        (", ".join(f"`{re.split('[:#]', name)[1]}`" for name in names), feature.title)
        for kind in ("patches", "instance_patches")
        for feature in FEATURES
        if (names := getattr(feature, kind))
    ]


def test_this_celery_has_all_names_and_is_tested(app: Celery) -> None:
    assert not check_celery()


def test_a_newer_celery_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(celery, "VERSION", (NEWEST_TESTED[0], NEWEST_TESTED[1] + 1, 0))
    assert [message.id for message in check_celery()] == ["raftdjango.W086"]


def test_a_missing_name_is_reported_and_stops_a_worker(app: Celery, monkeypatch) -> None:
    monkeypatch.delattr(Request, "acknowledge")
    (message,) = check_celery()
    assert message.id == "raftdjango.W085"
    assert "celery.worker.request.Request.acknowledge" in message.msg
    with pytest.raises(ImproperlyConfigured, match=r"Request\.acknowledge"):
        patches.RequireInternals(None)
    app.conf.broker_url = "memory://"
    assert not check_celery()


@pytest.mark.parametrize("app", ["django_celery_beat", "django_celery_results"])
def test_a_project_without_an_optional_app_needs_none_of_its_names(settings, app) -> None:
    """Looking up such a name would import that app's models, which raises an error."""
    settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if name != app]
    needed = [name for feature in FEATURES if feature.is_needed() for name in feature.names]
    assert not [name for name in needed if name.startswith(app)]
