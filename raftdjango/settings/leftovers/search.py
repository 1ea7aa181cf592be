"""Find values from development: derived settings, direct reads of a module, and written keys."""

from __future__ import annotations

import ast
import os
import re
import sys
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from raftdjango.settings.leftovers import findings
from raftdjango.settings.leftovers.loading import LoadError, load, place
from raftdjango.settings.leftovers.probe import (
    WATCHED,
    is_project_file,
    is_same,
    is_settings_module,
)
from raftdjango.settings.leftovers.written_keys import find_written_keys, is_private

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.settings.leftovers.findings import Finding
    from raftdjango.settings.leftovers.loading import Loaded

FORCED = tuple(name for name in WATCHED if name != "MEDIA_ROOT")
"""Settings often create `MEDIA_ROOT`, so forcing it would create a server's directories here."""
DISTINCTIVE_LENGTH = 16
"""A shorter key, such as "django", may occur in another setting by coincidence."""


def find_leftovers(module: str) -> list[findings.Finding]:
    """Return the findings for a settings module, if it calls `configure_production()`."""
    try:
        actual = load(module, {})
    except LoadError as error:
        return [findings.unchecked(module, error)]
    if not actual.configures_production:
        return []
    return [
        *find_written_keys(actual),
        *find_derived_settings(module, actual),
        *find_direct_reads(actual),
    ]


def find_derived_settings(module: str, actual: Loaded) -> Iterator[Finding]:
    """Yield a finding for each replaced setting on which other settings depend."""
    dependents = {"MEDIA_ROOT": _old_media_paths(actual)}
    forced: dict[str, Any] = {}
    # Earlier values stay forced, because some projects reject their own key if `DEBUG` is off.
    for name in _suspects(module, actual):
        extended = {**forced, name: actual.final[name]}
        try:
            dependents.setdefault(name, set()).update(_effects(module, forced, extended) - {name})
        except LoadError as error:
            yield findings.unloadable(module, name, actual, error)
        else:
            forced = extended
    for name, affected in dependents.items():
        if affected:
            yield _report(module, name, actual, sorted(affected))
    if copies := _copies_of_old_key(actual) - dependents.get("SECRET_KEY", set()):
        yield findings.copied_key(sorted(copies))


def _report(module: str, name: str, actual: Loaded, affected: list[str]) -> Finding:
    old_values = actual.replaced(name).values()
    if name == "SECRET_KEY" and all(is_private(key, actual) for key in old_values):
        return findings.derived_from_private_key(affected)
    return findings.derived(module, name, actual, affected)


def _suspects(module: str, actual: Loaded) -> list[str]:
    """Return the replaced settings, unless forcing all of them at once changes nothing."""
    forced = {name: actual.final[name] for name in FORCED if actual.replaced(name)}
    with suppress(LoadError):
        if forced and not _differences(actual, load(module, forced)):
            return []
    return list(forced)


def _effects(module: str, before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    changed = load(module, after)
    effects = _differences(changed, load(module, before))
    # A random value or the current time also differs between two loads with the same input.
    return effects and effects - _differences(changed, load(module, after))


def _differences(first: Loaded, second: Loaded) -> set[str]:
    return {name for name, _ in first.descriptions.items() ^ second.descriptions.items()}


def _copies_of_old_key(actual: Loaded) -> set[str]:
    """Return the settings that contain the old key, even if it did not come from `SECRET_KEY`."""
    patterns = [
        re.escape(repr(key)[1:-1])
        for key in actual.keys
        # An operator who keeps an old key on purpose passes it in an environment variable.
        if len(key) >= DISTINCTIVE_LENGTH
        and key not in str(actual.final["SECRET_KEY"])
        and key not in os.environ.values()
        and not is_private(key, actual)
    ]
    return _matches(actual, patterns) - {"SECRET_KEY"}


def _old_media_paths(actual: Loaded) -> set[str]:
    roots = [Path(str(root)) for root in actual.replaced("MEDIA_ROOT").values()]
    patterns = [
        rf"'{re.escape(str(root))}['/]"
        for root in roots
        if root.is_absolute() and not Path.cwd().is_relative_to(root)
    ]
    return _matches(actual, patterns) - {"MEDIA_ROOT", "STATIC_ROOT", "STATICFILES_DIRS"}


def _matches(actual: Loaded, patterns: list[str]) -> set[str]:
    return {
        name
        for name, text in actual.descriptions.items()
        if any(re.search(pattern, text) for pattern in patterns)
    }


def find_direct_reads(actual: Loaded) -> Iterator[Finding]:
    """Yield a finding for each replaced setting that a module in this process reads directly.

    `from mysite.settings import SECRET_KEY` is harmless until production gets a module of its own.
    """
    modules = _project_modules()
    stale = {
        f"{module.__name__}.{name}": name
        for file, module in modules.items()
        for name in _stale_names(file, vars(module), actual)
    }
    places: dict[str, list[str]] = {}
    for file in sorted(modules.keys() - actual.settings_files):
        with suppress(OSError, SyntaxError, ImportError):
            for name, line in sorted(_reads(Path(file), modules[file].__package__, stale)):
                places.setdefault(name, []).append(place(file, line))
    for name, lines in places.items():
        yield findings.read_directly(name, lines)


def _stale_names(file: str, variables: dict[str, Any], actual: Loaded) -> list[str]:
    """Return the watched settings that don't have their production values in a module."""
    if file in actual.files:
        names = set(filter(actual.replaced, WATCHED))
    elif is_settings_module(variables):  # For example, a `dev.py` that production does not import.
        names = set(WATCHED)
    else:
        return []
    return [
        name
        for name in names & variables.keys()
        if not is_same(variables[name], actual.final[name])
    ]


def _project_modules() -> dict[str, ModuleType]:
    return {
        os.path.realpath(file): module
        for module in list(sys.modules.values())
        if type(module) is ModuleType
        and (file := str(vars(module).get("__file__"))).endswith(".py")
        and is_project_file(file)
    }


def _reads(file: Path, package: str | None, stale: dict[str, str]) -> set[tuple[str, int]]:
    """Return the name and the line of each use of a variable whose dotted path is in `stale`."""
    source = file.read_bytes()
    if not any(name.encode() in source for name in stale.values()):
        return set()
    nodes = list(ast.walk(ast.parse(source)))
    imported = dict(_imports(nodes, package, stale))
    reads = set()
    for node in nodes:
        if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load):
            first, dot, rest = ast.unparse(node).partition(".")
            if name := stale.get(f"{imported.get(first, first)}{dot}{rest}"):
                reads.add((name, node.lineno))
    return reads


def _imports(
    nodes: list[ast.AST], package: str | None, stale: dict[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield the local name and the dotted path of each import."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((alias.asname, alias.name) for alias in node.names if alias.asname)
        elif isinstance(node, ast.ImportFrom):
            yield from _from_imports(node, package, stale)


def _from_imports(
    node: ast.ImportFrom, package: str | None, stale: dict[str, str]
) -> Iterator[tuple[str, str]]:
    module = resolve_name("." * node.level + (node.module or ""), package)
    for alias in node.names:
        if alias.name == "*":
            yield from ((name, path) for path, name in stale.items() if path == f"{module}.{name}")
        else:
            yield alias.asname or alias.name, f"{module}.{alias.name}"
