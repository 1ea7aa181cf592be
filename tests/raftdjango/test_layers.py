"""Imports, including type-checking imports, follow the layers and form no large cycle."""

from __future__ import annotations

import ast
import functools
from importlib.util import resolve_name
from pathlib import Path

import pytest

from tests import ROOT

pytestmark = pytest.mark.extended

# From the top down, as in docs/internals/architecture.md.  A part may import the parts of later rows.
LAYERS = [
    "__main__ apps",
    "admin",
    "cli",
    "init",
    "api celery channels management",
    "hosting",
    "ops",
    "checks web",
    "migration_analysis patches",
    "shards",
    "middleware",
    "admission",
    "cache events locks routers storage testing",
    "consistency models transaction",
    "backends node",
    "applier archive client settings write_lock",
    "conf exceptions system_tables",
    "data_dir manual",
    "entries messages wire",
    "sql",
    "fileio",
    "machine",
]
NODE_LAYERS = [
    "on_demand",
    "interpreter member sole_member",
    "group",
    "replica",
    "process",
    "life_cycle",
    "app_socket",
    "expiry",
    "archiving status",
    "members",
    "raft",
    "guards",
    "startup_checks",
    "database",
    "link",
    "context",
    "wakeups",
    "duration_average errors limits problems removals resources tasks",
]
OPS_LAYERS = [
    "autobackup",
    "alerts",
    "undo",
    "restore",
    "clone",
    "history",
    "missing_rows",
    "adoption site_locations",
    "backups repair timelines",
    "archive_claim inert",
    "certificates conversion health media packages text",
    "cron dialog local_node parallel site_databases site_record",
    "user_files",
    "errors",
]
HOSTING_LAYERS = [
    "container",
    "raftsite",
    "cutover earlier_site fingerprint systemd",
    "proxy",
    "deploy",
]
SHARED = {
    "raftdjango.celery.due_times": (
        "raftdjango.ops.health.late_runs",
        "raftdjango.ops.restore.periodic_tasks",
    ),
    "raftdjango.hosting.deploy.remote.layout": ("raftdjango.settings.data_paths",),
    "raftdjango.hosting.deploy.remote.paths": ("raftdjango.",),
    "raftdjango.hosting.deploy.remote.site": ("raftdjango.ops.health.",),
    "raftdjango.integration.migration_lease": (
        "raftdjango.hosting.cutover.",
        "raftdjango.hosting.container.",
    ),
}
"""The modules that a lower layer may import, and the packages that may import each of them."""
layered = pytest.mark.parametrize(
    ("package", "layers"),
    [
        ("raftdjango", LAYERS),
        ("raftdjango.node", NODE_LAYERS),
        ("raftdjango.ops", OPS_LAYERS),
        ("raftdjango.hosting", HOSTING_LAYERS),
    ],
    ids=["all", "node", "ops", "hosting"],
)
RAFTCTL = "raftdjango.management.commands.raftctl"
"""Django decides where this front of `cli` is."""
CYCLE_MAX = 3
REMOTE = "raftdjango.hosting.deploy.remote"
"""The package that runs on machines without raftdjango, and so must use relative imports."""
RAFTNODE_PARTS = {"api", "archive", "node"}
MAY_IMPORT_THE_RAFTNODE = (
    "raftdjango.admin.",  # The package itself is imported at startup, but its modules are not.
    "raftdjango.api",
    "raftdjango.formats.archive",
    "raftdjango.cli.",
    "raftdjango.hosting.",
    "raftdjango.management.commands.raft",
    "raftdjango.node",
    "raftdjango.ops.",
)


def modules(package: str) -> dict[str, Path]:
    paths = [
        p for p in (ROOT / package.replace(".", "/")).rglob("*.py") if "migrations" not in p.parts
    ]
    names = [".".join(p.relative_to(ROOT).with_suffix("").parts) for p in paths]
    return {name.removesuffix(".__init__"): path for name, path in zip(names, paths, strict=True)}


@functools.cache
def import_statements(path: Path) -> list[ast.Import | ast.ImportFrom]:
    nodes = ast.walk(ast.parse(path.read_text()))
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


@functools.cache
def imports(package: str) -> dict[str, set[str]]:
    """Map each module to the modules of the same package that it imports anywhere in its code."""
    known = modules(package)
    found: dict[str, set[str]] = {name: set() for name in known}
    for name, path in known.items():
        for node in import_statements(path):
            if isinstance(node, ast.Import):
                found[name].update(alias.name for alias in node.names)
            else:
                assert not node.level or name.startswith(REMOTE), f"{name} has a relative import"
                module = resolve_name("." * node.level + (node.module or ""), REMOTE)
                for alias in node.names:
                    inner = f"{module}.{alias.name}"
                    found[name].add(inner if inner in known else module)
    return {name: (used & known.keys()) - {name, package} for name, used in found.items()}


def reachable(graph: dict[str, set[str]], start: str) -> set[str]:
    seen: set[str] = set()
    waiting = [start]
    while waiting:
        new = graph[waiting.pop()] - seen
        seen |= new
        waiting += new
    return seen


def part(module: str, package: str) -> str:
    return module.removeprefix(f"{package}.").split(".")[0]


@layered
def test_every_part_has_a_layer(package, layers):
    found = {part(name, package) for name in modules(package) if name != package}
    assert found == set(" ".join(layers).split())


def test_root_package_has_only_settings_and_public_modules():
    found = {path.stem for path in (ROOT / "raftdjango").glob("*.py")}
    assert found - {"__main__"} == {
        "__init__",
        "apps",
        "conf",
        "exceptions",
        "locks",
        "models",
        "routers",
    }


@layered
def test_imports_point_downwards(package, layers):
    depth = {part_name: number for number, row in enumerate(layers) for part_name in row.split()}
    wrong = [
        f"{name} imports {used}"
        for name, all_used in imports(package).items()
        for used in all_used
        if (upper := part(name, package)) != (lower := part(used, package))
        and depth[lower] <= depth[upper]
        and not name.startswith(SHARED.get(used, ()))
        and (name, lower) != (RAFTCTL, "cli")
    ]
    assert not wrong, "\n".join(sorted(wrong))


def test_modules_of_application_processes_do_not_import_the_raftnode():
    """This also covers the optional features that tests/system/imports does not configure."""
    wrong = [
        f"{name} imports {used}"
        for name, all_used in imports("raftdjango").items()
        for used in all_used
        if part(used, "raftdjango") in RAFTNODE_PARTS
        and not name.startswith(MAY_IMPORT_THE_RAFTNODE)
    ]
    assert not wrong, "\n".join(sorted(wrong))


@pytest.mark.parametrize("package", ["raftcore", "raftdjango"])
def test_there_are_no_large_import_cycles(package):
    graph = imports(package)
    reach = {name: reachable(graph, name) for name in graph}
    cycles = {frozenset(other for other in reach[name] if name in reach[other]) for name in graph}
    large = [" ".join(sorted(cycle)) for cycle in cycles if len(cycle) > CYCLE_MAX]
    assert not large, "\n\n".join(large)
