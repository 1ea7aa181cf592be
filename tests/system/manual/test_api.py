"""Tests that docs/ref/api.md matches the code, and that each break has an upgrade step."""

from __future__ import annotations

import ast
import inspect
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.support.harness import releases
from tests.system.manual.released import (
    LISTS,
    Names,
    members_of,
    mentions,
    names_in,
    output_of,
    read_list,
    read_page,
    upgrade_steps,
)

pytestmark = pytest.mark.extended

PARTLY_PUBLIC = {
    *("ChannelLayer", "HeldLock", "Injection", "QueuedTask", "Retry"),
    *("ReplicatedRouter", "ResultBackend", "Scheduler", "ShardRouter"),
}
"""Classes that have internal members without an underscore. The page lists the public members."""
FOR_DJANGO = {
    *("Meta", "async_capable", "sync_capable"),
    *("process_exception", "process_template_response", "process_view"),
}
"""Members that only Django uses."""

PAGE = read_page(ROOT)
STEPS = upgrade_steps((ROOT / "CHANGELOG.md").read_text())
NEEDS_A_STEP = 'Keep these, or name them in backticks under "To upgrade" in the changelog.'


@pytest.fixture(scope="module")
def code() -> dict[str, dict[str, Any]]:
    """The output of describe.py for each name in the `__all__` of each public module."""
    return json.loads(output_of(ROOT, "describe.py", *PAGE))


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


def broken_names(line: str, code: dict[str, Any]) -> list[str]:
    """Return the module, the name or the arguments of a released line that no longer work."""
    module, spelling = line.split(" ", 1)
    name, parenthesis, arguments = spelling.partition("(")
    if module not in code:
        return [module]
    owner, _, member = name.partition(".")
    if owner not in code[module]:
        return [owner]
    actual = flattened(code[module])
    if name not in actual or (arguments and not actual[name]):
        return [member or owner]
    return list(incompatibilities(parenthesis + arguments, actual[name])) if arguments else []


def test_released_code_still_runs_or_has_an_upgrade_step(code: dict[str, Any]) -> None:
    broken = {name for line in read_list("released_api.txt") for name in broken_names(line, code)}
    assert {name for name in broken if not mentions(STEPS, name)} == set(), NEEDS_A_STEP


def changed_names(released: set[str], now: set[str]) -> set[str]:
    """Return the name of each setting, command, option, route or metric that has changed."""
    # An argument may become optional, but a released command must not gain a required argument.
    lines = {line for line in released - now if not line.endswith(" is required")}
    # The console script of 0.9 left some commands' arguments to `raftctl`.
    for line in now - released - {line.replace("raftctl", "raftdjango") for line in released}:
        if line.endswith(" is required") and f"command {names_in(line)[1]}" in released:
            lines.add(line)
    remaining = {name for line in now for name in names_in(line)[:2]}
    # A step for a whole command covers its options.
    return {
        next((name for name in names if name not in remaining), names[-1])
        for names in map(names_in, lines)
    }


def test_released_interface_still_exists_or_has_an_upgrade_step() -> None:
    released = set(read_list("released_interface.txt"))
    changed = changed_names(released, set(output_of(ROOT, "describe_interface.py").splitlines()))
    assert {name for name in changed if not mentions(STEPS, name)} == set(), NEEDS_A_STEP


@pytest.mark.parametrize(
    ("removed", "added", "names"),
    [
        ("setting A", "", {"A"}),
        ("setting A defaults to 1", "setting A defaults to 2", {"A"}),
        ("command tool", "", {"tool"}),
        ("command tool run", "", {"tool run"}),
        ("command tool run --fast", "", {"--fast"}),
        ("command tool run ARGUMENT1 is required", "", set()),
        ("no line", "command tool run --slow is required", {"--slow"}),
        ("no line", "command tool walk ARGUMENT1 is required", set()),
    ],
)
def test_changes_are_recognized(removed: str, added: str, names: set[str]) -> None:
    released = {
        *("setting A", "setting A defaults to 1", "command tool", "command tool run"),
        *("command tool run --fast", "command tool run ARGUMENT1 is required"),
    }
    now = {line for line in [*released, added] if line and not line.startswith(removed)}
    assert changed_names(released, now) == names


def test_only_the_newest_upgrade_steps_count() -> None:
    section = "## {0}\n\n`a{0}`\n\n**To upgrade**\n\nb `c{0}`\n\n**Other changes**\n\n`d{0}`\n"
    assert upgrade_steps(f"# Changelog\n\n{section.format(2)}{section.format(1)}") == "c2"


@pytest.mark.needs("git")
def test_the_lists_hold_what_the_last_manual_shows(tmp_path: Path) -> None:
    root = releases.unpack(list(releases.COMMITS)[-1], tmp_path)
    for file, find_lines in LISTS.items():
        assert set(find_lines(root)) - set(read_list(file)) == set(), file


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
