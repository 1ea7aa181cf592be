"""Tests that docs/ref/api.md matches the code, and that the released API still exists."""

from __future__ import annotations

import ast
import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT

pytestmark = pytest.mark.extended

HERE = Path(__file__).resolve().parent
SIGNATURE = re.compile(r"(\.?\w+)(\(.*\))?")

PARTLY_PUBLIC = {
    *("ChannelLayer", "HeldLock", "Injection", "QueuedTask", "Retry", "Serializable"),
    *("ReplicatedRouter", "ResultBackend", "Scheduler", "ShardRouter"),
}
"""Classes that have internal members without an underscore. The page lists the public members."""
FOR_DJANGO = {
    *("Meta", "async_capable", "sync_capable"),
    *("process_exception", "process_template_response", "process_view"),
}
"""Members that only Django uses."""

Names = dict[str, str]
"""Maps each "name" and "Class.member" of a module to its signature, or to "" if it has none."""


def parse(spellings: list[str]) -> Names:
    """Read names such as `Class(a, b=1)`, each followed by its `.attribute` and `.method(c)`."""
    names = {}
    owner = ""
    for spelling in spellings:
        match = SIGNATURE.fullmatch(spelling)
        assert match, spelling
        name, signature = match.groups(default="")
        if name.startswith("."):
            name = owner + name
        else:
            owner = name
        names[name] = signature
    return names


def members_of(owner: str, names: Names) -> Names:
    prefix = f"{owner}."
    return {name.removeprefix(prefix): names[name] for name in names if name.startswith(prefix)}


def read_page() -> dict[str, Names]:
    """Return each module's documented names and their members.

    The page's tables list the names in the first column, and the members in the second.
    """
    parts = re.split(r"^## `(.+)`$", (ROOT / "docs/ref/api.md").read_text(), flags=re.MULTILINE)
    modules = {}
    for module, text in zip(parts[1::2], parts[2::2], strict=True):
        spellings: list[str] = []
        for first, second in re.findall(r"^\|(.*?)\| (.+) \|$", text, re.MULTILINE):
            spellings += re.findall(r"`([^`]+)`", first)
            spellings += [
                spelling for spelling in re.findall(r"`([^`]+)`", second) if spelling[0] == "."
            ]
            if protocol := re.match(r"(?:Implements|Extends) `(\w+)`", second):
                inherited = members_of(protocol[1], parse(spellings))
                spellings += [f".{name}{signature}" for name, signature in inherited.items()]
        modules[module] = parse(spellings)
    return modules


def without_comments(file: str) -> str:
    return re.sub(r"^#.*\n", "", (HERE / file).read_text(), flags=re.MULTILINE)


def read_released() -> list[tuple[str, Names]]:
    """Return pairs of a module and its released names.

    A module appears once for each release that added names to it.
    """
    parts = re.split(r"^\[(.+)\]\n", without_comments("released_api.txt"), flags=re.MULTILINE)
    return [
        (module, parse(re.split(r"\n\s*| (?=\.)", text.strip())))
        for module, text in zip(parts[1::2], parts[2::2], strict=True)
    ]


PAGE = read_page()
RELEASED = read_released()


def output_of(program: str, *arguments: str) -> str:
    result = subprocess.run(
        [sys.executable, HERE / program, *arguments],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def code() -> dict[str, dict[str, Any]]:
    """The output of describe.py for each name in the `__all__` of each public module."""
    return json.loads(output_of("describe.py", *PAGE))


def flattened(module: dict[str, Any]) -> Names:
    names = {}
    for name, thing in module.items():
        names[name] = thing["signature"]
        names |= {f"{name}.{member}": signature for member, signature in thing["members"].items()}
    return names


def parameters(signature: str) -> list[inspect.Parameter]:
    """Return the parameters of a signature, with the source text of each default value."""
    function = ast.parse(f"lambda {signature[1:-1]}: None", mode="eval")
    arguments = function.body.args
    for defaults in (arguments.defaults, arguments.kw_defaults):
        defaults[:] = [default and ast.Constant(ast.unparse(default)) for default in defaults]
    return list(inspect.signature(eval(ast.unparse(function))).parameters.values())


@pytest.mark.parametrize("module", PAGE)
def test_api_page_lists_every_exported_name(module: str, code: dict[str, Any]) -> None:
    assert sorted(name for name in PAGE[module] if "." not in name) == sorted(code[module])


@pytest.mark.parametrize("module", PAGE)
def test_the_page_has_the_signatures_of_the_code(module: str, code: dict[str, Any]) -> None:
    actual = flattened(code[module])
    for name, signature in PAGE[module].items():
        assert name in actual
        is_class = name in code[module] and code[module][name]["is_class"]
        if signature or not is_class:  # The page omits the constructors that users do not call.
            assert signature == actual[name], name


@pytest.mark.parametrize("module", PAGE)
def test_the_page_lists_the_members_of_each_class(module: str, code: dict[str, Any]) -> None:
    page = PAGE[module]
    for name in code[module].keys() - PARTLY_PUBLIC:
        thing = code[module][name]
        listed = set(FOR_DJANGO)
        for owner in (name, *thing["bases"]):
            listed |= members_of(owner, page).keys()
            listed |= {argument.name for argument in parameters(page.get(owner, ""))}
        assert thing["members"].keys() - listed == set(), name


def incompatibilities(old: str, new: str) -> Iterator[str]:
    """Yield the arguments for which a call that matches `old` fails or changes meaning in `new`."""
    before, now = parameters(old), parameters(new)
    by_name = {parameter.name: parameter for parameter in now}
    for position, was in enumerate(before):
        current = by_name.pop(was.name, None)
        if (
            current is None
            or current.kind not in (was.kind, was.POSITIONAL_OR_KEYWORD)
            or (was.kind is not was.KEYWORD_ONLY and now.index(current) != position)
            or was.default not in (was.empty, current.default)
        ):
            yield was.name
    for added in by_name.values():
        is_variadic = added.kind in (added.VAR_POSITIONAL, added.VAR_KEYWORD)
        if added.default is added.empty and not is_variadic:
            yield added.name


@pytest.mark.parametrize(
    ("new", "broken"),
    [
        ("(a, b=1, *, c=2)", []),
        ("(a=0, b=1, c=2, *more, d=3)", []),
        ("(x, b=1, *, c=2)", ["a", "x"]),
        ("(a, x=0, b=1, *, c=2)", ["b"]),
        ("(a, *, b=1, c=2)", ["b"]),
        ("(a, /, b=1, *, c=2)", ["a"]),
        ("(a, b=5, *, c)", ["b", "c"]),
        ("(a, b=1, *, c=2, d)", ["d"]),
    ],
)
def test_incompatible_signatures_are_recognised(new: str, broken: list[str]) -> None:
    assert list(incompatibilities("(a, b=1, *, c=2)", new)) == broken


@pytest.mark.parametrize(("module", "names"), RELEASED, ids=[module for module, _ in RELEASED])
def test_released_code_still_runs(module: str, names: Names, code: dict[str, Any]) -> None:
    actual = flattened(code[module])
    for name, signature in names.items():
        assert name in actual
        if signature:
            assert actual[name], f"{name} was callable"
            assert list(incompatibilities(signature, actual[name])) == [], name


def test_released_settings_commands_and_routes_still_exist() -> None:
    released = set(without_comments("released_interface.txt").splitlines())
    now = set(output_of("describe_interface.py").splitlines())
    # This default let API clients lose updates, so it was a wrong result that has been corrected.
    corrected = {"setting DEFAULT_CONSISTENCY defaults to 'local'"}
    assert {line for line in released - now if not line.endswith(" is required")} == corrected
    # An argument may become optional, but a released command must not gain a required argument.
    required = [line for line in now - released if line.endswith(" is required")]
    assert [line for line in required if line.rsplit(" ", 3)[0] in released] == []


def test_the_manual_imports_only_public_names() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    examples = [path.read_text() for path in (ROOT / "docs/examples").glob("*.py")]
    for page in pages:
        examples += re.findall(
            r"^```python\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL
        )
    imported = {
        (node.module, alias.name)
        for example in examples
        for node in ast.walk(ast.parse(example))
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("raft")
        for alias in node.names
    }
    assert ("raftdjango.locks", "lock") in imported
    assert imported - {(module, name) for module in PAGE for name in PAGE[module]} == set()
