"""Compute a release's fingerprint, in a process that has loaded the project as a raftnode does."""

from __future__ import annotations

import hashlib
import logging
import multiprocessing
import os
import sys
import threading
from contextlib import suppress
from functools import partial, partialmethod
from importlib import metadata
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING

from django.conf import settings
from django.db.backends.signals import connection_created
from django.db.models.base import ModelBase

from raftdjango.hosting.fingerprint.settings import SettingsReader
from raftdjango.hosting.fingerprint.sources import Sources
from raftdjango.node.database.stale_indexes import software_versions
from raftdjango.utils.allocator import skip_final_collection

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.hosting.deploy.remote.records import Fingerprint

CREDENTIAL_VARIABLES = (
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "GOOGLE_APPLICATION_CREDENTIALS",
)

CALLABLE_TYPES = (
    type,
    FunctionType,
    MethodType,
    classmethod,
    staticmethod,
    property,
    partial,
    partialmethod,
)


def compute(root: Path, command: type) -> Fingerprint:
    """Return the fingerprint of the release in `root`. `command` is the raftnode's command."""
    skip_final_collection()
    sources = Sources(root, settings.SETTINGS_MODULE or "")
    inputs = _collect(sources, command)
    digests = {
        name: hashlib.sha256(repr(value).replace(str(root), "").encode()).hexdigest()
        for name, value in inputs.items()
    }
    return {"digests": digests, "restart_reason": next(iter(sources.doubts), None)}


def _collect(sources: Sources, command: type) -> dict[str, object]:
    _check_nothing_runs(sources)
    for hook in (command, *find_hooks(sources)):
        sources.add_definition(hook)
    setting_values = SettingsReader(sources).read()
    sources.add_sql_extensions()
    return {
        **software_versions(),
        "Python": sys.version,
        **_credential_files(),
        **_packages(),
        **{f"the variable {name}": value for name, value in os.environ.items()},
        **setting_values,
        "a call in the settings": sources.calls_in_settings(),
        "manage.py": Path(sys.argv[0]).read_bytes(),
        **sources.contents(),
    }


def _check_nothing_runs(sources: Sources) -> None:
    """Look for background work such as a scheduler that `ready()` starts. It may call any code."""
    names = [item.name for item in threading.enumerate() if item is not threading.main_thread()]
    names += [process.name for process in multiprocessing.active_children()]
    if names:
        sources.doubts.append(f"Loading the project starts the thread or process {names[0]!r}.")


def _credential_files() -> dict[str, object]:
    """Return the files outside the release from which a bucket's client loads its key once."""
    named = [os.environ[name] for name in CREDENTIAL_VARIABLES if name in os.environ]
    contents: dict[str, object] = {}
    for name in (*named, "~/.aws/credentials", "~/.aws/config"):
        with suppress(OSError):
            contents[f"the file {Path(name).name}"] = Path(name).expanduser().read_bytes()
    return contents


def _packages() -> dict[str, object]:
    """Describe packages by their files, because a rebuilt wheel can keep its version."""
    packages: dict[str, object] = {}
    for package in metadata.distributions():
        record = package.read_text("RECORD")
        files = sorted(filter(_is_package_content, record.splitlines())) if record else None
        packages[f"the package {package.name}"] = package.version if files is None else files
    return packages


def _is_package_content(record_line: str) -> bool:
    """Return whether a file is the package's own. The installer's files name the release."""
    path = record_line.partition(",")[0]
    return not (
        path.startswith(("../", "__editable__", "_editable_"))
        or path.endswith((".pth", ".pyc"))
        or ".dist-info/" in path
    )


def find_hooks(sources: Sources) -> Iterator[object]:
    """Yield the objects that a raftnode may call. Most of them are not the project's."""
    yield from (receiver for _, receiver, *_ in connection_created.receivers)
    yield from _logging_objects()
    attributes = {id(value): value for value in _library_attributes(sources)}
    yield from filter(sources.defines, attributes.values())


def _logging_objects() -> Iterator[object]:
    """Yield the installed handlers and filters, which a project may set up without `LOGGING`."""
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger):
            yield from logger.filters
            for handler in logger.handlers:
                yield from (handler, handler.formatter, *handler.filters)


def _library_attributes(sources: Sources) -> Iterator[object]:
    """Yield the functions and classes of all libraries, in which the project may have patches."""
    classes = {}
    for module in list(sys.modules.values()):
        if type(module) is ModuleType and not sources.file_of_module(module):
            for value in _callables(module):
                yield value
                if isinstance(value, type):
                    classes[id(value)] = value
    for value in classes.values():
        yield from _callables(value)


def _callables(owner: object) -> list[object]:
    # `isinstance()` would evaluate lazy objects, such as `default_storage`. A model is no patch,
    # although libraries often keep the project's user model in a variable.
    return [
        value
        for value in vars(owner).values()
        if issubclass(type(value), CALLABLE_TYPES) and not issubclass(type(value), ModelBase)
    ]
