"""Collect the project's files that a raftnode uses, by following their import statements."""

from __future__ import annotations

import ast
import re
import sys
import weakref
from contextlib import suppress
from functools import cache, partial, partialmethod
from importlib.machinery import all_suffixes
from importlib.util import find_spec
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

HIDDEN_DEPENDENCY = re.compile(
    rb"\b(?:__file__|BASE_DIR|importlib(?!\.metadata)|pkgutil|import_string|__import__)\b"
)
"""Ways in which a module can use code or files that its import statements don't name."""
SQL_EXTENSION = re.compile(
    rb"\b(?:create_(?:function|aggregate|window_function|collation)|(?:enable_)?load_extension"
    rb"|register_functions|_functions)\b"
)
"""Ways to add or replace SQL functions. Django defines its own in the module `_functions`."""
IMPORTED_PACKAGE = re.compile(rb"^ *(?:from|import) (\w+)", re.MULTILINE)
UNRELATED_STATEMENT = re.compile(r"[A-Z][A-Z0-9_]*\b|configure(_production)?\(")
"""A statement that only computes settings, whose values are compared instead."""

KNOWN_PACKAGES = {"django", "raftdjango", "raftcore", "__main__", *sys.stdlib_module_names}
"""Packages that read only Django's own settings and `RAFTDJANGO`."""
FIRST_WORD = re.compile(rb"""[."']([A-Z][A-Z0-9]+)(?![a-z])""")
"""The start of a setting's name. Libraries often compute the rest, as in `"ACCOUNT_" + name`."""


class Sources:
    """The files of a release that its raftnode has been found to use."""

    def __init__(self, root: Path, settings_module: str) -> None:
        self._root = root
        self.doubts: list[str] = []
        """The reasons why the raftnode may use more than has been found, as sentences."""
        # This omits the top-level `__init__.py`, which usually imports the Celery app.
        package = self.files_of(settings_module.split(".")[0]) if "." in settings_module else []
        self._settings = self._with_imports(self.files_of(settings_module), excluded=package)
        self._code: set[Path] = set()
        self._data: set[Path] = set()
        self._packages: set[str] = set()

    def add_definition(self, value: object) -> None:
        """Add the files that define a function, a class and its bases, or an object's class."""
        value = _unwrap(value)
        definitions = value.__mro__ if isinstance(value, type) else [value]
        self._packages.update(str(item.__module__).partition(".")[0] for item in definitions)
        self._add_code(filter(None, map(self.file_of_definition, definitions)))

    def defines(self, value: object) -> bool:
        """Return whether the project defines a function, a class, or an object's class."""
        return self.file_of_definition(_unwrap(value)) is not None

    def add_named(self, text: str) -> None:
        """Add the code or the file that a setting's value names, if it names any."""
        if "." in text and all(map(str.isidentifier, text.split("."))):
            self._packages.add(text.partition(".")[0])
            self._add_code(self.files_of(text))
        with suppress(OSError, ValueError):  # Most strings are not paths.
            if Path(text).is_file() and (path := _in_project(self._root, text)):
                self._data.add(path)

    def _add_code(self, files: Iterable[Path]) -> None:
        for path in sorted(self._with_imports(files) - self._code):
            # Settings use these names to compute their values, and those values are compared.
            match = HIDDEN_DEPENDENCY.search(path.read_bytes())
            if match and path not in self._settings:
                self.doubts.append(
                    f"It may call {self._label(path)}, which could load any part of the project "
                    f"through {match[0].decode()}."
                )
            self._code.add(path)

    def contents(self) -> dict[str, bytes]:
        """Return the contents of the added files, by their path in the release."""
        return {self._label(path): path.read_bytes() for path in sorted(self._code | self._data)}

    def mentions(self, name: str) -> bool:
        """Return whether the added code uses an attribute with this name."""
        return any(name.encode() in _attribute_names(path) for path in self._code)

    def setting_prefixes(self) -> set[str]:
        """Return the first word of each setting that the added code and libraries may read."""
        prefixes: set[str] = set()
        packages = set(self._packages)
        for path in self._code:
            source = path.read_bytes()
            prefixes |= setting_prefixes_in(source)
            packages.update(name.decode() for name in IMPORTED_PACKAGE.findall(source))
        for package in packages:
            if not self._locations_of(package):
                prefixes |= setting_prefixes_of(package)
        return prefixes

    def add_sql_extensions(self) -> None:
        """Add the files that may affect how SQL runs, in which a change can make nodes diverge."""
        files = self._code.union(filter(None, map(self.file_of_module, list(sys.modules.values()))))
        for path in sorted(files):
            if SQL_EXTENSION.search(path.read_bytes()):
                # The functions may call any of this code, so no flag may overrule a change in it.
                self._data |= self._with_imports(files)
                self.doubts.append(f"{self._label(path)} may register SQL functions or collations.")

    def calls_in_settings(self) -> list[str]:
        """Return the statements that configure a library directly, such as `sentry_sdk.init()`.

        This includes the functions and the variables that such a statement may be given.
        """
        statements = [
            ast.unparse(node)
            for path in sorted(self._settings)
            for node in self._nodes(path)
            if isinstance(node, ast.Assign | ast.FunctionDef)
            or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Call))
        ]
        return [text for text in statements if not UNRELATED_STATEMENT.match(text)]

    # -- Finding files -----------------------------------------------------------------------------

    def file_of_definition(self, value: type | FunctionType) -> Path | None:
        """Return the project's file that defines a class or a function, if there is one."""
        if isinstance(value, type):
            return self.file_of_module(sys.modules.get(getattr(value, "__module__", "")))
        # With `functools.wraps()`, the code is the wrapper's and the module is the original's.
        own_file = _in_project(self._root, value.__globals__.get("__file__"))
        return own_file or self.file_of_module(sys.modules.get(value.__module__))

    def file_of_module(self, module: object) -> Path | None:
        """Return a module's file if it is part of the project."""
        if not issubclass(type(module), ModuleType):
            return None
        return _in_project(self._root, vars(module).get("__file__"))

    def files_of(self, dotted_name: str) -> list[Path]:
        """Return the project's files that importing a name would execute, without importing it."""
        parts = dotted_name.split(".")
        if not all(map(str.isidentifier, parts)):
            return []
        locations = self._locations_of(parts[0])
        return [file for path in locations for file in _files_below(path.parent, parts)]

    def _locations_of(self, package: str) -> list[Path]:
        """Return the project's directories or file for a top-level name."""
        try:
            spec = find_spec(package)
        except ValueError:  # The module was created at run time.
            return []
        if spec is None or spec.origin in {"built-in", "frozen"}:
            return []
        locations = spec.submodule_search_locations or [spec.origin or ""]
        return list(filter(None, (_in_project(self._root, location) for location in locations)))

    def _with_imports(self, files: Iterable[Path], excluded: Collection[Path] = ()) -> set[Path]:
        found: set[Path] = set()
        pending = list(files)
        while pending:
            path = pending.pop()
            if path not in found and path not in excluded:
                found.add(path)
                pending += self._imported_by(path)
        return found

    def _imported_by(self, path: Path) -> Iterator[Path]:
        for node in self._nodes(path):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    yield from self.files_of(alias.name)
            elif isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    parts = re.findall(r"\w+", f"{node.module or ''}.{alias.name}")
                    if node.level:
                        package = path.parents[node.level - 1]
                        yield from _files_below(package.parent, [package.name, *parts])
                    else:
                        yield from self.files_of(".".join(parts))

    def _nodes(self, path: Path) -> list[ast.AST]:
        try:
            return _parse(path)
        except (SyntaxError, ValueError):
            self.doubts.append(f"It may call {path.name}, which is not Python source code.")
            return []

    def _label(self, path: Path) -> str:
        return str(path.relative_to(self._root))


@cache
def _in_project(root: Path, name: str | None) -> Path | None:
    if not name or "/site-packages/" in name:
        return None
    path = Path(name).resolve()
    return path if path.is_relative_to(root) else None


@cache
def _attribute_names(path: Path) -> set[bytes]:
    return set(re.findall(rb"""[."'](\w+)""", path.read_bytes()))


@cache
def _parse(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_bytes())))


def _files_below(directory: Path, parts: list[str]) -> Iterator[Path]:
    for part in parts:
        names = [f"{part}/__init__.py", *(part + suffix for suffix in all_suffixes())]
        yield from (directory / name for name in names if (directory / name).is_file())
        directory /= part


def _unwrap(value: object) -> type | FunctionType:
    """Return the function or the class whose code runs when an object is used."""
    match value:
        case type() | FunctionType():
            return value
        case weakref.ref():
            return _unwrap(value())
        case MethodType():
            return _unwrap(value.__self__)
        case classmethod() | staticmethod():
            return _unwrap(value.__func__)
        case partial() | partialmethod():
            return _unwrap(value.func)
        case property():
            return _unwrap(value.fget)
    # Decorators such as `functools.cache` return an object instead of a function.
    wrapped = getattr(value, "__dict__", {}).get("__wrapped__")
    return _unwrap(wrapped) if wrapped else type(value)


def setting_prefixes_in(source: bytes) -> set[str]:
    """Return the first word of each setting that a module may read."""
    if b"setting" not in source:
        return set()
    return {word.decode() for word in FIRST_WORD.findall(source)}


@cache
def setting_prefixes_of(package: str) -> set[str]:
    """Return the first word of each setting that a top-level package may read."""
    if package in KNOWN_PACKAGES or not package.isidentifier():
        return set()
    try:
        spec = find_spec(package)
    except ValueError:  # The module was created at run time.
        return set()
    if spec is None:
        return set()
    paths = [Path(spec.origin)] if spec.origin else []
    for directory in spec.submodule_search_locations or ():
        paths += Path(directory).rglob("*.py")
    return {prefix for path in paths for prefix in setting_prefixes_in(path.read_bytes())}
