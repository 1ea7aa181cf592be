"""A program that imports a settings module, optionally forces some values, and describes it.

It reads a pickled request from standard input, and writes the pickled result to standard output.
"""

from __future__ import annotations

import dis
import gc
import os
import pickle
import re
import sys
import sysconfig
import traceback
from contextlib import suppress
from functools import partial
from importlib import import_module
from itertools import groupby
from operator import attrgetter
from types import CellType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType, FrameType

WATCHED = (
    "SECRET_KEY",
    "DEBUG",
    "ALLOWED_HOSTS",
    "CSRF_COOKIE_SECURE",
    "SESSION_COOKIE_SECURE",
    "EMAIL_BACKEND",
    "EMAIL_HOST",
    "EMAIL_HOST_USER",
    "EMAIL_HOST_PASSWORD",
    "WAGTAILADMIN_BASE_URL",
    "MEDIA_ROOT",
)
"""The settings that `configure_production()` replaces, and from which projects compute others."""
MAX_DEPTH = 8
STANDARD_LIBRARY = sysconfig.get_path("stdlib")


def is_project_file(path: str) -> bool:
    """Return whether a file belongs to neither Python nor an installed package."""
    return not path.startswith(STANDARD_LIBRARY) and not re.search(r"(site|dist)-packages", path)


def is_settings_module(variables: dict[str, Any]) -> bool:
    return "INSTALLED_APPS" in variables


def plain(value: object) -> object:
    """Return a copy of a watched setting that can be unpickled without the project's classes."""
    if isinstance(value, list | tuple):
        return [str(item) for item in value]
    return value if isinstance(value, bytes | int | None) else str(value)


def is_same(value: object, final: object) -> bool:
    """Return whether an earlier value of a watched setting means the same as its final value."""
    return bool(value) == final if isinstance(final, bool) else plain(value) == final


class Assignments:
    """Records each assignment to a watched setting, and overwrites the settings in `forced`."""

    def __init__(self, forced: dict[str, Any]) -> None:
        self._forced = forced
        self.records: list[tuple[str, object, str, int]] = []
        """The name, value, file and line of each assignment."""
        self.keys: set[str] = set()
        """Every value of `SECRET_KEY`, including a value that the next line replaces."""
        self.configures_production = False
        self._importers: dict[str, list[dict[str, Any]]] = {}

    def settings_files(self) -> set[str]:
        """Return the paths of the settings modules, and of the modules that they have imported.

        This excludes a module such as `celery.py`, which only the enclosing package imports.
        """
        return {
            os.path.realpath(file)
            for file, importers in self._importers.items()
            if any(map(is_settings_module, importers))
        }

    def trace(self, frame: FrameType, event: str, argument: object) -> Any:
        """Return a trace function for the frame if it is a module that assigns such a setting."""
        code = frame.f_code
        self.configures_production |= code.co_name == "configure_production"
        if code.co_name != "<module>" or set(WATCHED).isdisjoint(code.co_names):
            return None
        if not is_project_file(code.co_filename):
            return None
        stack = traceback.walk_stack(frame)
        self._importers[code.co_filename] = [caller.f_globals for caller, _ in stack]
        names_by_offset = _assigned_names(code)
        pending: dict[str, int] = {}

        def after_line(frame: FrameType, event: str, argument: object) -> Any:
            if type(key := frame.f_globals.get("SECRET_KEY")) is str:
                self.keys.add(key)
            upcoming = names_by_offset.get(frame.f_lasti, set()) if event == "line" else set()
            # Consecutive assignments count as one, because the second often parses the first.
            for name in pending.keys() - upcoming:
                self._record(frame, name, pending.pop(name))
            pending.update(dict.fromkeys(upcoming, frame.f_lineno))
            return after_line

        return after_line

    def _record(self, frame: FrameType, name: str, line: int) -> None:
        if name not in frame.f_globals:  # The statement has raised an exception.
            return
        value = frame.f_globals[name]
        self.records.append((name, plain(value), frame.f_code.co_filename, line))
        if name in self._forced and not is_same(value, self._forced[name]):
            frame.f_globals[name] = plain(self._forced[name])


def _assigned_names(code: CodeType) -> dict[int, set[str]]:
    """Return, by instruction offset, the settings that are assigned before the line changes."""
    names = {}
    for _, group in groupby(dis.get_instructions(code), attrgetter("positions.lineno")):
        steps = list(group)
        stored = {step.argval for step in steps if step.opname in {"STORE_NAME", "STORE_GLOBAL"}}
        names.update({step.offset: stored.intersection(WATCHED) for step in steps})
    return names


def _describe_setting(name: str, value: Any) -> Iterator[tuple[str, str]]:
    """Describe a dictionary by its entries, so that a message can name the affected entry."""
    if type(value) is dict and all(re.fullmatch(r"'[A-Za-z_]{1,32}'", repr(key)) for key in value):
        yield from ((f"{name}[{key!r}]", _describe(item)) for key, item in value.items())
    else:
        yield name, _describe(value)


def _describe(value: Any, parents: tuple[int, ...] = ()) -> str:
    """Return a text that is the same for equal values in different processes."""
    kind = type(value)
    if id(value) in parents or len(parents) > MAX_DEPTH:
        return kind.__name__
    if (parts := _parts(value)) is None:
        return re.sub(r" at 0x\w+", "", repr(value))
    # A forced list may get an item twice, or in another order, when later lines add to it.
    texts = sorted({_describe(part, (*parents, id(value))) for part in parts})
    return f"{kind.__name__}({', '.join(texts)})"


def _parts(value: Any) -> list[object] | None:
    """Return the contents of a value, or None if its `repr()` describes it."""
    kind = type(value)  # `isinstance()` and `repr()` would evaluate a lazy object.
    if issubclass(kind, dict):
        return list(value.items())
    if issubclass(kind, list | tuple | set | frozenset):
        return list(value)
    if kind is FunctionType:
        return _function_parts(value)
    if kind is CellType:
        return gc.get_referents(value)  # `cell_contents` would fail if the cell is empty.
    if kind is partial:
        return [value.func, value.args, value.keywords]
    if not issubclass(kind, str | bytes | os.PathLike | type | ModuleType):
        with suppress(AttributeError):
            return list(object.__getattribute__(value, "__dict__").items())
    return None


def _function_parts(function: FunctionType) -> list[object]:
    # A callback such as `lambda request: DEBUG` reads the variable of the module that defined it.
    names = {step.argval for step in dis.get_instructions(function) if step.opname == "LOAD_GLOBAL"}
    variables = [(name, function.__globals__.get(name)) for name in names.intersection(WATCHED)]
    return [function.__qualname__, function.__defaults__, function.__closure__, *variables]


def _load(module: str, forced: dict[str, Any]) -> dict[str, object]:
    files: set[object] = set()
    sys.addaudithook(lambda event, arguments: files.add(arguments[0]) if event == "open" else None)
    assignments = Assignments(forced)
    sys.settrace(assignments.trace)
    try:
        settings = vars(import_module(module))
    finally:
        sys.settrace(None)
    # An import opens only the bytecode if it is up to date.
    modules = [module for module in sys.modules.values() if type(module) is ModuleType]
    files.update(vars(module).get("__file__") for module in modules)
    descriptions: dict[str, str] = {}
    # `FORMER_DATABASES` is a record of replaced values, which production never uses.
    for name in filter(str.isupper, settings.keys() - {"FORMER_DATABASES"}):
        descriptions.update(_describe_setting(name, settings[name]))
    # An earlier import would precede `sys.path`, and count among the files of the settings.
    from raftdjango.settings.deploy import parse_deploy

    deploy = parse_deploy(settings.get("RAFTDJANGO"))
    return {
        "descriptions": descriptions,
        "final": {name: plain(settings.get(name)) for name in (*WATCHED, "SECRET_KEY_FALLBACKS")},
        "file": os.path.realpath(settings["__file__"]),
        "configures_production": assignments.configures_production,
        "assignments": assignments.records,
        "keys": assignments.keys,
        "included": list(map(os.path.realpath, deploy.include)),
        "settings_files": assignments.settings_files(),
        "files": {os.path.realpath(file) for file in files if isinstance(file, str | os.PathLike)},
    }


def _describe_error(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    own = [
        frame for frame in frames if frame.name == "<module>" and is_project_file(frame.filename)
    ]
    frame = (own or frames)[-1]
    return f"{type(error).__name__}: {error} ({frame.filename}, line {frame.lineno})"


def main() -> None:
    sys.path[:], sys.argv[:], module, forced = pickle.load(sys.stdin.buffer)  # noqa: S301
    with os.fdopen(os.dup(1), "wb") as output:
        os.dup2(2, 1)  # The settings may print something.
        result: object
        try:
            result = _load(module, forced)
        except (Exception, SystemExit) as error:
            result = _describe_error(error)
        pickle.dump(result, output)
    os._exit(0)  # The settings may have started threads.


if __name__ == "__main__":
    main()
