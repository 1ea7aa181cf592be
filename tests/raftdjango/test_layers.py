"""Imports, including type-checking imports, follow the layers of the architecture page."""

from __future__ import annotations

import ast
import functools
import re
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

from tests import ROOT

pytestmark = pytest.mark.extended

REMOTE = "raftdjango.hosting.deploy.remote"
"""The package that runs on machines without raftdjango."""
ANALYSIS = "raftdjango.integration.migration_analysis"
"""The package that also runs in the Python of an earlier release."""
SHARED = {
    "raftdjango.celery.due_times",
    *(f"{REMOTE}.{name}" for name in ("layout", "paths", "site")),
}
"""The modules that a lower layer may import."""
CYCLE_MAX = 3


def modules(package: str) -> dict[str, Path]:
    paths = [path.relative_to(ROOT) for path in (ROOT / package).rglob("*.py")]
    return {".".join(path.with_suffix("").parts).removesuffix(".__init__"): path for path in paths}


@functools.cache
def imports(package: str) -> dict[str, set[str]]:
    """Map each module to the modules of the same package that it imports anywhere in its code."""
    known = modules(package)
    found: dict[str, set[str]] = {name: set() for name in known}
    for name, path in known.items():
        for node in ast.walk(ast.parse((ROOT / path).read_text())):
            if isinstance(node, ast.Import):
                found[name].update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                assert not node.level or name.startswith((REMOTE, ANALYSIS)), name
                parent = ".".join(path.parent.parts)
                module = resolve_name("." * node.level + (node.module or ""), parent)
                for alias in node.names:
                    inner = f"{module}.{alias.name}"
                    found[name].add(inner if inner in known else module)
    return {name: (used & known.keys()) - {name, package} for name, used in found.items()}


def edges(package: str) -> list[tuple[str, str]]:
    """Return the imports between the modules of a package of raftdjango."""
    return [
        (name, used)
        for name, all_used in imports("raftdjango").items()
        for used in all_used - SHARED
        if name.startswith(f"{package}.") and used.startswith(f"{package}.")
    ]


def part(module: str, package: str = "raftdjango") -> str:
    return module.removeprefix(f"{package}.").split(".")[0]


@functools.cache
def layers() -> dict[str, int]:
    """Read the layer of each package and module from the table on the architecture page."""
    page = (ROOT / "docs/internals/architecture.md").read_text()
    rows = re.findall(r"^\| (\d) \|(.*?)\|", page, re.MULTILINE)
    return {name: int(number) for number, row in rows for name in re.findall(r"`(\w+)", row)}


def test_every_part_has_a_layer():
    assert {part(name) for name in modules("raftdjango")} - {"raftdjango"} == set(layers())


def test_no_import_points_to_a_higher_layer():
    layer = layers()
    assert [(a, b) for a, b in edges("raftdjango") if layer[part(b)] > layer[part(a)]] == []


@pytest.mark.parametrize("name", ["backends", "formats", "hosting", "integration", "node", "ops"])
def test_the_parts_of_a_package_form_no_cycle(name):
    package = f"raftdjango.{name}"
    sorter = TopologicalSorter()
    for user, used in edges(package):
        if part(user, package) != part(used, package):
            sorter.add(part(user, package), part(used, package))
    assert list(sorter.static_order())


def test_modules_of_application_processes_do_not_import_the_raftnode():
    """This also covers the optional features that tests/system/imports does not configure."""
    operators = {"admin", "cli", "hosting", "init", "node", "ops"}
    in_tests = ("raftdjango.node.applier", "raftdjango.node.write_lock")
    wrong = [
        (name, used)
        for name, used in edges("raftdjango")
        if used.startswith(("raftdjango.node", "raftdjango.ops.api", "raftdjango.formats.archive"))
        and part(name) not in operators
        and not name.startswith(
            ("raftdjango.formats.archive", "raftdjango.management.commands.raft")
        )
        and not (part(name) == "testing" and used.startswith(in_tests))
    ]
    assert wrong == []


def test_the_migration_analysis_imports_only_modules_that_earlier_releases_have():
    used = {
        b for a, b in edges("raftdjango") if a.startswith(ANALYSIS) and not b.startswith(ANALYSIS)
    }
    assert used == {"raftdjango.conf", "raftdjango.consistency", "raftdjango.shards.databases"}


def reachable(graph: dict[str, set[str]], start: str) -> set[str]:
    seen: set[str] = set()
    waiting = [start]
    while waiting:
        new = graph[waiting.pop()] - seen
        seen |= new
        waiting += new
    return seen


@pytest.mark.parametrize("package", ["raftcore", "raftdjango"])
def test_there_are_no_large_import_cycles(package):
    graph = imports(package)
    reach = {name: reachable(graph, name) for name in graph}
    cycles = {frozenset(other for other in reach[name] if name in reach[other]) for name in graph}
    large = [" ".join(sorted(cycle)) for cycle in cycles if len(cycle) > CYCLE_MAX]
    assert not large, "\n\n".join(large)
