"""Compute a release's fingerprint, in a process that has loaded the project as a raftnode does."""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import sqlite3
import ssl
import sys
import threading
import zoneinfo
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING

from django.conf import settings

from raftdjango.hosting.fingerprint import hooks
from raftdjango.hosting.fingerprint.settings import SettingsReader
from raftdjango.hosting.fingerprint.sources import MustRestart, Sources

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.remote.releases import Fingerprint


def compute(root: Path, command: type) -> Fingerprint:
    """Return the fingerprint of the release in `root`. `command` is the raftnode's command."""
    try:
        inputs = _collect(Sources(root), command)
    except MustRestart as error:
        return {"digests": {}, "restart_reason": str(error)}
    digests = {
        name: hashlib.sha256(repr(value).replace(str(root), "").encode()).hexdigest()
        for name, value in inputs.items()
    }
    return {"digests": digests, "restart_reason": None}


def _collect(sources: Sources, command: type) -> dict[str, object]:
    _check_nothing_runs()
    for hook in (command, *hooks.find_all(sources)):
        sources.add_definition(hook)
    setting_values = SettingsReader(sources).read()
    sources.check_no_sql_extensions()
    return {
        "Python": sys.version,
        "SQLite": sqlite3.sqlite_version,
        "OpenSSL": ssl.OPENSSL_VERSION,
        "the time zone data": _time_zone_data(),
        **_packages(),
        **{f"the variable {name}": value for name, value in os.environ.items()},
        **setting_values,
        "a call in the settings": sources.calls_in(settings.SETTINGS_MODULE or ""),
        "the user table": [(field.name, field.column) for field in hooks.user_fields()],
        "manage.py": Path(sys.argv[0]).read_bytes(),
        **sources.contents(),
    }


def _check_nothing_runs() -> None:
    """Reject background work such as a scheduler that `ready()` starts. It may call any code."""
    names = [item.name for item in threading.enumerate() if item is not threading.main_thread()]
    names += [process.name for process in multiprocessing.active_children()]
    if names:
        raise MustRestart(f"Loading the project starts the thread or process {names[0]!r}.")


def _time_zone_data() -> list[bytes]:
    paths = [Path(directory, "tzdata.zi") for directory in zoneinfo.TZPATH]
    return [path.read_bytes() for path in paths if path.exists()]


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
