"""Tests that the table of the Django internals that raftdjango uses is complete.

A system check must report any internal that the installed Django does not have.
"""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from inspect import isfunction, ismodule
from pathlib import Path
from pkgutil import resolve_name
from types import FunctionType
from typing import Any

import django
import pytest
from django.core.cache.backends.db import DatabaseCache
from django.test import override_settings

from raftdjango.integration.checks.django_internals import check_django
from raftdjango.integration.patches import table
from raftdjango.integration.patches.table import FEATURES, IMPORTED_INTERNALS, NEWEST_TESTED
from tests import ROOT
from tests.raftdjango.integration.patches.product_source import (
    PRODUCT,
    is_self,
    last_part,
    module_of,
    sources,
)

pytestmark = pytest.mark.extended

DJANGO = Path(django.__file__).parent
DOCUMENTED = {"_base_manager", "_default_manager", "_meta", "_state"}
STORAGE_HOOKS = {"_open", "_save"}
OF_OTHERS = {
    *("_asdict", "_fields", "_make", "_replace"),  # named tuples
    *("_exit", "_value_"),  # os, enum
    "_request",  # REST framework
    "_actions",  # argparse
    "_cache",  # botocore
    "_name",  # our operations
    "_index",  # the suffix of our SQL function
}
"""Private names that Django has too, but that the product uses on other objects."""
SETS_BY_VARIABLE = {
    "cache/cachalot.py": "the classes in our own compiler module",
    "celery/scheduler.py": "attributes of a task",
    "cli/arguments.py": "the parsed options of a command",
    "utils/files/locations.py": "the client configuration of a storage for backups",
    "management/migration_transaction.py": "Migration.apply and unapply, which are in the table",
    "middleware/decorators.py": "our own marker on a view",
    "middleware/errors.py": "a record of our own on a request",
    "middleware/retry.py": "a record of our own on a request",
    "node/link/direct.py": "the methods of our own subclasses",
    "ops/conversion/migrating.py": "the settings of its own process",
    "ops/restore/periodic_tasks.py": "the fields of a model instance",
    "integration/patches/shards.py": "a record of our own on a query",
    "integration/patches/table.py": "the patches",
}
"""The files that call `setattr()` on objects other than `self`, and what each file sets."""
INSPECTING_SCRIPTS = {
    "init/manage_py.py",
    "hosting/deploy/remote/project_script.py",
}
"""Scripts that patch Django only in their own process, to find out what `manage.py` sets up."""


NAMES = sorted({name for feature in FEATURES for name in feature.names})
KNOWN = set(map(last_part, NAMES))
REMOVABLE = sorted(
    KNOWN - {"ready", "compile", "run", "__init__", "send", "handle", "connection_created", "using"}
)
"""The names that the tests can remove from Django.

Without `AppConfig.ready()`, no app's checks would run. Django also calls `re.compile()` and
`subprocess.run()`. The other excluded names belong to Python or are documented.
"""
UNDOCUMENTED = ("django.db.backends.", "django.db.models.sql", "django.db.utils")
"""The packages whose names count as internal even without a leading underscore."""


# -- the code matches the table -------------------------------------------------------------------


@cache
def private_names(path: Path = DJANGO) -> frozenset[str]:
    """Return the private names in one of Django's files or, by default, in all of its files."""
    files = path.rglob("*.py") if path.is_dir() else [path]
    text = "".join(file.read_text() for file in files if "locale" not in file.parts)
    return frozenset(re.findall(r"\b_[A-Za-z]\w*", text))


@cache
def nodes_of(tree: ast.AST) -> list[ast.AST]:
    return list(ast.walk(tree))


@cache
def imported_from_django(tree: ast.Module) -> dict[str, str]:
    """Return the dotted path of each name that a module imports from Django at runtime."""
    for_types = {
        id(inner)
        for node in tree.body
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        for inner in ast.walk(node)
    }
    found = {
        alias.asname or alias.name: f"{getattr(node, 'module', '')}.{alias.name}".lstrip(".")
        for node in nodes_of(tree)
        if isinstance(node, ast.Import | ast.ImportFrom) and id(node) not in for_types
        for alias in node.names
    }
    return {name: dotted for name, dotted in found.items() if dotted.split(".")[0] == "django"}


def inherited_names(node: ast.ClassDef, module: str) -> frozenset[str]:
    """Return the private names that a class may inherit from Django."""
    if not node.bases:
        is_mixin = any(getattr(child, "id", "") == "super" for child in ast.walk(node))
        return private_names() if is_mixin else frozenset()
    bases = getattr(getattr(import_module(module), node.name, None), "__mro__", ())
    files = {sys.modules[b.__module__].__file__ for b in bases if b.__module__[:7] == "django."}
    return frozenset().union(*(private_names(Path(str(file))) for file in files))


def private_names_used(tree: ast.Module, module: str) -> set[str]:
    """Return the private names of Django that a module imports, overrides, reads or sets."""
    used = {part for name in imported_from_django(tree).values() for part in name.split(".")}
    own: set[str] = set()
    for kind in (node for node in nodes_of(tree) if isinstance(node, ast.ClassDef)):
        names = {member.name for member in kind.body if isinstance(member, ast.FunctionDef)}
        for node in ast.walk(kind):
            if isinstance(node, ast.Attribute) and is_self(node.value):
                names.add(node.attr)
        inherited = inherited_names(kind, module) if names & private_names() else frozenset()
        used |= (names & inherited) - STORAGE_HOOKS
        own |= names - inherited
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute) and not is_self(node.value):
            used |= {node.attr} - own
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            used |= {node.value} - own
    return (used & private_names()) - DOCUMENTED - OF_OTHERS


def patches_in(tree: ast.Module) -> Iterator[str]:
    """Yield the attributes of Django's modules and classes that a module assigns to."""
    imported = imported_from_django(tree)
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            root = node.value
            while isinstance(root, ast.Attribute):
                root = root.value
            if isinstance(root, ast.Name) and root.id in imported:
                yield ast.unparse(node)


def test_the_table_has_every_private_name_that_the_code_uses_and_no_other() -> None:
    used = {
        (file, name)
        for file, tree in sources().items()
        # Some Prometheus names coincide with Django's private names.
        if file not in {"integration/patches/table.py", "ops/api/metrics.py"}
        for name in private_names_used(tree, module_of(file))
    }
    unknown = sorted(usage for usage in used if usage[1] not in KNOWN)
    assert not unknown, (
        "Add them to integration/patches/table.py or, if they are not Django's, to OF_OTHERS."
    )
    patched = {last_part(name) for feature in FEATURES for name in feature.patches}
    assert {name for name in KNOWN if name[0] == "_"} - patched <= {name for _, name in used}


def test_the_table_has_every_name_used_from_undocumented_packages() -> None:
    used = set()
    for tree in sources().values():
        imported = imported_from_django(tree)
        inner = {name for name, dotted in imported.items() if dotted.startswith(UNDOCUMENTED)}
        modules = {name for name in inner if ismodule(resolve_name(imported[name]))}
        used |= {last_part(imported[name]) for name in inner - modules}
        for node in nodes_of(tree):
            if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in modules:
                used.add(node.attr)
    assert used - KNOWN <= set(map(last_part, IMPORTED_INTERNALS))
    assert all(map(table._exists, IMPORTED_INTERNALS))


def test_the_table_has_every_undocumented_method_that_the_code_overrides() -> None:
    """If Django renames such a method, our override silently stops being called."""
    overridden = set()
    for file in sources():
        for kind in vars(import_module(module_of(file))).values():
            bases = kind.__mro__ if issubclass(type(kind), type) else ()
            ours = [base for base in bases if base.__module__.startswith("raftdjango.")]
            theirs = [base for base in bases if base.__module__.startswith(UNDOCUMENTED)]
            methods = {name for base in ours for name, it in vars(base).items() if isfunction(it)}
            overridden |= methods & {name for base in theirs for name in vars(base)}
    documented = {"create_model", "create_test_db", "execute", "executemany"}
    assert {name for name in overridden if name[:2] != "__"} - documented <= KNOWN


@pytest.mark.parametrize(
    ("code", "names"),
    [
        ("request._set_post(1)", {"_set_post"}),
        ("getattr(queryset, '_db')", {"_db"}),
        ("from django.db.backends.sqlite3._functions import register", {"_functions"}),
        ("class ConsistentQuerySet(QuerySet):\n def _insert(self): self._mine", {"_insert"}),
        ("class Mixin:\n def close(self): super()._cursor()", {"_cursor"}),
        ("class Own:\n def _insert(self): other._insert(model._meta)", set()),
    ],
)
def test_each_way_to_use_a_private_name_is_noticed(code: str, names: set[str]) -> None:
    assert private_names_used(ast.parse(code), "raftdjango.consistency.querysets") == names


def test_only_the_table_assigns_to_djangos_modules_and_classes() -> None:
    assert list(patches_in(ast.parse("from django import db\ndb.a.b = 1"))) == ["db.a.b"]
    assert {file for file, tree in sources().items() if any(patches_in(tree))} <= INSPECTING_SCRIPTS
    calling = {file for file in sources() if re.search(r"\bsetattr\((?!self,)", text_of(file))}
    assert calling == set(SETS_BY_VARIABLE)


def text_of(file: str) -> str:
    return (PRODUCT / file).read_text()


def test_the_table_has_every_method_that_mypy_sees_replaced() -> None:
    files = sources().keys() - INSPECTING_SCRIPTS
    lines = [line for file in files for line in text_of(file).splitlines()]
    replaced = {last_part(line.split()[0]) for line in lines if "method-assign" in line}
    replaced -= {"start", "join", "wait", "throttle_success"}  # These don't belong to Django.
    assert replaced <= {
        last_part(name) for feature in FEATURES for name in feature.instance_patches
    }


def test_every_patch_found_in_django_is_in_the_table() -> None:
    """This also finds patches that a module applies through an alias at import time."""
    for file in sources():
        import_module(module_of(file))
    found = set()
    for module in [loaded for name, loaded in sys.modules.items() if name.startswith("django.")]:
        classes = [member for member in vars(module).values() if issubclass(type(member), type)]
        for owner in (module, *(cls for cls in classes if cls.__module__ == module.__name__)):
            for name, value in vars(owner).items():
                if (
                    type(value) is FunctionType
                    and PRODUCT in Path(value.__code__.co_filename).parents
                ):
                    path = name if owner is module else f"{owner.__name__}.{name}"
                    found.add(f"{module.__name__.removeprefix('django.')}:{path}")
    assert found == {name for feature in table.patched for name in feature.patches}


def test_the_manual_lists_the_patches() -> None:
    page = (ROOT / "docs/ref/django.md").read_text().partition("\n## Patches to Celery\n")[0]
    rows = re.findall(r"^\| (`.*?) \| (.*?) \|", page, re.MULTILINE)
    assert rows == [
        (", ".join(f"`{name.partition(':')[2]}`" for name in names), feature.title)
        for kind in ("patches", "instance_patches")
        for feature in FEATURES
        if (names := getattr(feature, kind))
    ]


# -- patches are made where they are needed -------------------------------------------------------


class OwnCache(DatabaseCache):
    pass


class ToPlain:
    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "plain"


class OnlyInRequests:
    def db_for_write(self, model: Any, **hints: Any) -> str:
        raise LookupError


@pytest.mark.parametrize(
    ("backend", "router", "is_patched"),
    [
        ("django.core.cache.backends.db.DatabaseCache", None, True),
        (f"{__name__}.OwnCache", None, True),
        (f"{__name__}.OwnCache", "OnlyInRequests", True),
        (f"{__name__}.OwnCache", "ToPlain", False),
        ("django.core.cache.backends.locmem.LocMemCache", None, False),
        ("no.such.Cache", None, False),
    ],
)
def test_the_cache_is_patched_once_and_only_in_a_replicated_database(
    backend: str, router: str | None, is_patched: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    (feature,) = (feature for feature in FEATURES if "DatabaseCache" in feature.title)
    monkeypatch.setattr(table, "patched", table.patched - {feature})

    def unpatched() -> None:
        pass

    for name in feature.patches:
        monkeypatch.setattr(f"django.{name.replace(':', '.')}", unpatched)
    for _ in range(2):
        with override_settings(
            CACHES={"default": {"BACKEND": backend, "LOCATION": "cache"}},
            DATABASE_ROUTERS=[f"{__name__}.{router}"] if router else [],
        ):
            method = DatabaseCache._base_set
            assert (method.__wrapped__ if is_patched else method) is unpatched


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")
def test_a_project_without_a_replicated_database_needs_nothing(settings: Any) -> None:
    settings.DATABASES = {"default": settings.DATABASES["plain"]}
    assert not [feature for feature in FEATURES if feature.is_needed()]


# -- other versions of Django ----------------------------------------------------------------------


def test_this_django_has_all_names_and_is_tested() -> None:
    assert not [name for feature in FEATURES for name in feature.missing_names()]
    assert not check_django()


def test_names_are_found_if_pytest_has_imported_the_module() -> None:
    assert table._exists(f"{__name__}#missing_names", prefix="")


def test_a_newer_django_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    major, minor = NEWEST_TESTED
    listed = re.findall(r'"Framework :: Django :: (.+)"', (ROOT / "pyproject.toml").read_text())
    assert listed[-1] == f"{major}.{minor}"
    monkeypatch.setattr(django, "VERSION", (major, minor, 99, "final", 0))
    assert not check_django()
    monkeypatch.setattr(django, "VERSION", (major, minor + 1, 0, "alpha", 1))
    assert [message.id for message in check_django()] == ["raftdjango.W092"]


def assert_reported(names: list[str]) -> None:
    """Start a project with these names removed from Django, and verify the check messages."""
    command = [sys.executable, "-m", "tests.raftdjango.integration.patches.without_names", *names]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    def is_removed(name: str) -> bool:
        """A method is also gone if its class is."""
        return not set(names).isdisjoint(re.split("[:#]", name)[-1].split("."))

    lost = [feature for feature in FEATURES if any(map(is_removed, feature.names))]
    for feature, (number, text) in zip(lost, json.loads(done.stdout), strict=True):
        assert number == ("raftdjango.E091" if feature.protects_data else "raftdjango.W091")
        assert feature.title in text
        assert all(name in text for name in set(names) & set(map(last_part, feature.names)))


def test_a_project_starts_without_any_of_the_names() -> None:
    assert_reported(REMOVABLE)


@pytest.mark.slow
@pytest.mark.parametrize("name", REMOVABLE)
def test_project_starts_and_reports_one_missing_name(name: str) -> None:
    assert_reported([name])


def test_feature_with_a_missing_name_gets_none_of_its_patches(
    monkeypatch: pytest.MonkeyPatch, settings: Any
) -> None:
    monkeypatch.setattr(
        table, "patched", {feature for feature in table.patched if "Cache" not in feature.title}
    )
    monkeypatch.delattr(DatabaseCache, "_base_set")
    before = dict(vars(DatabaseCache))
    assert not check_django(), "The project does not need it."
    settings.CACHES = {"default": {"BACKEND": f"{__name__}.OwnCache"}}
    assert vars(DatabaseCache) == before
    (message,) = check_django()
    assert message.msg == (
        "raftdjango cannot make a `DatabaseCache` and cached sessions raise errors in an outage "
        "because the installed version of Django does not provide "
        "django.core.cache.backends.db.DatabaseCache._base_set."
    )
