"""`layout.py` declares every name in `DATA_DIR`, and no other module declares these names."""

from __future__ import annotations

import ast
import re
from fnmatch import fnmatchcase

import pytest

from raftdjango.formats.data_dir import layout
from tests import ROOT
from tests.support.node.nodes import GROUP
from tests.support.node.notes import ENOUGH, Notes, await_compaction

pytestmark = pytest.mark.extended

NAMES = {name for key, name in vars(layout).items() if key.isupper() and isinstance(name, str)}
EXCEPTIONS = {
    # This module runs on machines without raftdjango, so it cannot import the name.
    f"raftdjango/hosting/deploy/remote/paths.py: raft/*/{layout.CHECKS}",
}


def is_declared(name):
    name = re.sub(r"-(wal|shm|journal)$", "", name)
    return any(fnmatchcase(name, declared.replace("{}", "*")) for declared in NAMES)


def literal_names(source):
    """Yield each string literal that the source uses as the name of a file in `DATA_DIR`."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
            directory = node.left
            name = node.right
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "glob":
            directory = node.func.value
            name = node.args[0]
        else:
            continue
        is_data_dir = re.search(
            r"data_dir|group_dir|(context|state)\.directory", ast.unparse(directory)
        )
        if is_data_dir and isinstance(name, ast.Constant) and name.value != "*":
            yield name.value
        elif is_data_dir and isinstance(name, ast.Name) and name.id.isupper():
            yield name.id


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ('group_dir / "new"', ["new"]),
        ("settings.data_dir / FILE", ["FILE"]),
        ('context.directory.glob("*.new")', ["*.new"]),
        ("group_dir / layout.IDENTITY", []),
    ],
)
def test_names_are_found_in_source_code(source, found):
    assert list(literal_names(source)) == found


def test_no_other_module_names_a_file_in_the_data_directory():
    found = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in (ROOT / "raftdjango").rglob("*.py")
        for name in literal_names(path.read_text())
    ]
    assert set(found) == EXCEPTIONS, "Declare these names in raftdjango/formats/data_dir/layout.py."


@pytest.mark.usefixtures("small_logs")
def test_nodes_create_only_declared_files(cluster):
    notes = Notes(cluster, "n1")
    notes.write(ENOUGH)
    await_compaction(cluster)
    cluster.kill("n3")
    cluster.lose_database("n3")
    cluster.start("n3")
    notes.assert_everywhere()
    cluster.stop("n2")

    found = {
        path.name
        for node in cluster.names
        for path in cluster.data_dir(node).rglob("*")
        if path.name != GROUP and path.parent.name != layout.LOG_DIR
    }
    assert {layout.LOCK, layout.IDENTITY, layout.LOG_DIR, layout.STOP_INDEX} <= found
    assert {name for name in found if not is_declared(name)} == set()
