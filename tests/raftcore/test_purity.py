"""Tests that the core is self-contained: it uses no sockets, files, threads, clocks or Django."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import raftcore

PACKAGE_DIR = Path(raftcore.__file__).parent
MODULES = sorted(
    path for part in (".", "protocol", "state") for path in (PACKAGE_DIR / part).glob("*.py")
)
ALLOWED = {
    "__future__",
    "bisect",
    "collections",
    "dataclasses",
    "enum",
    "google",
    "itertools",
    "json",
    "operator",
    "raftcore",
    "random",
    "re",
    "typing",
}


@pytest.mark.parametrize("path", MODULES, ids=lambda path: path.name)
def test_protocol_imports_only_allowed_modules(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [node.module or ""]
        else:
            continue
        assert {name.partition(".")[0] for name in names} <= ALLOWED, names


@pytest.mark.parametrize("path", MODULES, ids=lambda path: path.name)
def test_protocol_does_not_use_the_global_random_generator(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) == "random":
            assert node.attr == "Random"


TOP = {"core", "trace", "recording", "status", "starting", "storage", "snapshot_stream"}


@pytest.mark.parametrize(
    ("directory", "above"),
    [
        ("state", TOP | {"protocol", "changes"}),
        ("protocol", TOP),
        ("storage", TOP - {"storage"} | {"protocol", "state", "changes", "quorum", "messages"}),
        ("snapshot_stream", TOP - {"snapshot_stream"} | {"protocol", "state", "changes"}),
    ],
)
def test_layer_does_not_import_higher_layers(directory, above):
    assert (PACKAGE_DIR / directory).is_dir()
    for path in (PACKAGE_DIR / directory).glob("*.py"):
        for used in used_at_run_time(ast.parse(path.read_text())):
            assert used not in above, path


def used_at_run_time(tree):
    """Yield the `raftcore` modules that `tree` imports from at its top level."""
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("raftcore"):
            _, _, module = node.module.partition(".")
            yield from [module.partition(".")[0]] if module else [name.name for name in node.names]


def test_scanned_directories_exist():
    assert {path.parent.name for path in MODULES} == {"raftcore", "protocol", "state"}


def test_every_module_is_listed_in_its_package_docstring():
    """The docstring of `raftcore` must also list each subpackage."""
    for path in PACKAGE_DIR.rglob("*.py"):
        about = ast.get_docstring(ast.parse((path.parent / "__init__.py").read_text())) or ""
        if path.stem != "__init__" and not path.stem.endswith("_pb2"):
            assert re.search(rf"\b{path.stem}\b", about), path
    about = ast.get_docstring(ast.parse((PACKAGE_DIR / "__init__.py").read_text())) or ""
    assert all(f"{path.parent.name}/" in about for path in PACKAGE_DIR.glob("*/__init__.py"))


def test_importing_raftcore_does_not_load_django_or_io_modules(monkeypatch):
    # coverage.py would import some of these modules itself.
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)
    code = (
        "import sys, raftcore, raftcore.codec;"
        "print(sorted({name.partition('.')[0] for name in sys.modules}"
        " & {'django', 'requests', 'socket', 'asyncio', 'sqlite3', 'raftdjango'}))"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    assert result.stdout.strip() == "[]"


def test_exported_names_exist_and_are_sorted():
    assert all(hasattr(raftcore, name) for name in raftcore.__all__)
    assert list(raftcore.__all__) == sorted(raftcore.__all__)
