"""The manual still has the commands that the host steps take from it.

Those steps take too long for CI, so a renamed heading would otherwise break them unnoticed.
"""

import ast
import importlib
from pathlib import Path

import pytest

from tests.system.hosts.procedures import printed

STEPS = sorted(Path(__file__).with_name("steps").glob("[a-z]*.py"))


def lookups(path):
    """Yield the arguments of each call to `printed()` that can be computed without running it."""
    module = vars(importlib.import_module(f"tests.system.hosts.steps.{path.stem}"))
    for function in ast.parse(path.read_text()).body:
        nodes = list(ast.walk(function))
        constants = {
            ast.unparse(node.targets[0]): node.value.value
            for node in nodes
            if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
        }
        for node in nodes:
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "printed":
                try:
                    yield [eval(ast.unparse(value), module | constants) for value in node.args]
                except NameError:
                    continue


@pytest.mark.parametrize(
    "path", [path for path in STEPS if "printed(" in path.read_text()], ids=lambda path: path.stem
)
def test_each_command_is_in_the_manual(path):
    found = list(lookups(path))
    assert found
    for section, text in found:
        assert printed(section, text)
