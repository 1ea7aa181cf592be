"""Finds the settings modules that are related to the development settings.

The source code is parsed only to decide which files can be loaded as settings, and to notice
branches that another machine might take. All values come from loading the modules.
"""

from __future__ import annotations

import ast
import warnings
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import resolve_name
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.errors import InitError
from raftdjango.utils.files.project_files import python_files

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.init.info import SettingsInfo
    from raftdjango.init.project import Project


@dataclass(frozen=True)
class Module:
    """A settings module other than the development settings and the modules that they import."""

    name: str
    path: Path
    bases: frozenset[str]
    """The modules from which it imports `*`, directly or indirectly."""
    info: SettingsInfo | None
    error: str | None = None
    """The reason why the module could not be loaded, if `info` is None."""

    @property
    def is_for_tests(self) -> bool:
        return bool(self._words & {"test", "tests", "testing", "ci"})

    @property
    def is_for_production(self) -> bool:
        return bool(self._words & {"prod", "production"})

    @property
    def _words(self) -> set[str]:
        return set(self.name.rpartition(".")[2].split("_"))


class SettingsModules:
    """The project's settings modules and the imports between them."""

    def __init__(self, project: Project, development: SettingsInfo, production: str | None) -> None:
        """Load the modules. `production` is the module that the user has named, if any."""
        self._project = project
        self._development = development
        self.selected_production = production
        depth = development.module.count(".") + (development.path.stem == "__init__")
        self._import_root = development.path.parents[depth]
        self.development_bases = self._bases(development.module)
        self.others = [self.load(name) for name in self._find_others(production)]
        self.others.sort(key=lambda module: (len(module.bases), module.name))

    def path_of(self, name: str) -> Path:
        """Return the file that contains a module, or that would contain it."""
        path = self._import_root.joinpath(*name.split("."))
        return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")

    def name_of(self, path: Path) -> str:
        parts = path.relative_to(self._import_root).with_suffix("").parts
        return ".".join(parts).removesuffix(".__init__")

    def load(self, name: str) -> Module:
        path = self.path_of(name).resolve()
        try:
            return Module(name, path, self._bases(name), self._project.load_settings(name))
        except InitError as error:
            return Module(name, path, self._bases(name), None, str(error))

    def skipped_bases(self) -> list[str]:
        """Return the modules that the development settings import only in other environments."""
        names = sorted(self.development_bases)
        return [name for name in names if self.path_of(name).exists() and not self.is_loaded(name)]

    def is_loaded(self, name: str) -> bool:
        """Return whether the development settings import a module on this computer."""
        return self.path_of(name).resolve() in self._development.loaded_files

    def conditional_imports(self, name: str) -> list[str]:
        """Return the existing modules from which a module imports `*` only under a condition."""
        branches = ast.If | ast.Match | ast.Try
        body = [node for node in parse_file(self.path_of(name)).body if isinstance(node, branches)]
        names = dict.fromkeys(self._star_imports(name, ast.Module([*body], [])))
        return [other for other in names if self.path_of(other).exists()]

    def adds_nothing(self, name: str, imported: str) -> bool:
        """Return whether a module has only the settings of its conditional import `imported`."""
        tree = parse_file(self.path_of(name))
        unconditional = set(self._star_imports(name, tree)) - set(self.conditional_imports(name))
        has_values = any(map(str.isupper, _assigned_names(tree)))
        return not has_values and unconditional <= self._bases(imported)

    def is_conditional(self, setting: str) -> bool:
        """Return whether the development settings assign a setting inside an `if` or `match`."""
        return any(
            setting in _assigned_names(node)
            for name in {self._development.module, *self.development_bases}
            for node in ast.walk(parse_file(self.path_of(name)))
            if isinstance(node, ast.If | ast.Match)
        )

    def development_overrides(self) -> list[str]:
        """Return the settings that a module such as `dev.py` assigns on top of a shared base."""
        words = set(self._development.path.stem.split("_"))
        if not self.development_bases or words.isdisjoint({"dev", "development", "local"}):
            return []
        return sorted(filter(str.isupper, _assigned_names(parse_file(self._development.path))))

    def _find_others(self, production: str | None) -> Iterator[str]:
        development = {self._development.module, *self.development_bases}
        for path in python_files(self._import_root):
            name = self.name_of(path)
            if name in development or name in self._project.assumed_edits:
                continue
            if name == production or (
                self._looks_like_settings(name, path) and self._bases(name) & development
            ):
                yield name

    def _looks_like_settings(self, name: str, path: Path) -> bool:
        # A script may import the settings too, and loading a script would run it.
        if "settings" in name or path.stem in {"prod", "production", "staging", "cluster"}:
            return True
        if path.parent != self._development.path.parent:
            return False
        if b"raftdjango.settings" in path.read_bytes():
            return True
        core_settings = {"ALLOWED_HOSTS", "CACHES", "DATABASES", "DEBUG", "MEDIA_ROOT", "STORAGES"}
        return bool(core_settings & _assigned_names(parse_file(path)))

    def _bases(self, name: str) -> frozenset[str]:
        found: set[str] = set()
        pending = [name]
        while pending:
            module = pending.pop()
            new = set(self._star_imports(module, parse_file(self.path_of(module)))) - found
            found |= new
            pending += new
        return frozenset(found)

    def _star_imports(self, name: str, tree: ast.Module) -> Iterator[str]:
        path = self.path_of(name)
        package = name if path.stem == "__init__" else name.rpartition(".")[0]
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
                with suppress(ImportError):
                    yield resolve_name("." * node.level + (node.module or ""), package)


def parse_file(path: Path) -> ast.Module:
    """Parse a Python file. A file that is missing or invalid counts as empty."""
    try:
        # Warnings about the project's code, such as invalid escapes, would clutter the questions.
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(path.read_bytes())
    except (OSError, SyntaxError, ValueError):
        return ast.parse("")


def _assigned_names(tree: ast.AST) -> set[str]:
    """Return the variables that the code assigns, or whose items it assigns."""
    return {
        ast.unparse(node).partition("[")[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.Name | ast.Subscript) and isinstance(node.ctx, ast.Store)
    }
