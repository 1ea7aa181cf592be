"""Reads `raftdjango.toml`, which names the settings module of each deployed site.

The record is not in `pyproject.toml`, because adding that file changes how other tools treat a
project.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
from pathlib import Path

from raftdjango.ops.errors import UsageError
from raftdjango.utils.advice import site_option

FILE_NAME = "raftdjango.toml"
PRODUCTION = "production"
"""The site that commands act on by default."""


def is_module_name(value: object) -> bool:
    """Return whether a value names a module rather than a file."""
    return isinstance(value, str) and bool(re.fullmatch(r"[\w-]+(\.[\w-]+)*(?<!\.py)", value))


def site_lines(name: str, module: str) -> list[str]:
    """Return the TOML table for a new site, which can be appended to the file."""
    key, value = (json.dumps(text, ensure_ascii=False) for text in (name, module))
    return [f"[sites.{name if name.isascii() else key}]", f"settings = {value}"]


def read_sites(directory: Path) -> dict[str, str]:
    """Return each site's settings module. Raise `UsageError` if the record is invalid."""
    path = directory / FILE_NAME
    try:
        record = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise _invalid(path, f"cannot be read: {error}") from None
    tables = record.pop("sites", {})
    if record or not isinstance(tables, dict):
        raise _invalid(path, f"has the unexpected key {next(iter(record), 'sites')!r}")
    for name, table in tables.items():
        if not isinstance(table, dict) or not is_module_name(table.get("settings")):
            raise _invalid(path, f"names no settings module for the site {name!r}")
    return {name: table["settings"] for name, table in tables.items()}


def _invalid(path: Path, problem: str) -> UsageError:
    advice = f"{path} {problem}. Save it as UTF-8, with two lines like these for each site:"
    return UsageError("\n    ".join([advice, *site_lines(PRODUCTION, "mysite.production")]))


def is_production() -> bool:
    """Return whether the site of this process is known to be production.

    Any other site may be a copy, so it is kept from taking over a bucket or running restored tasks.
    The name of a settings module proves nothing. Either the operator has selected production, or
    the record in the working directory names these settings.
    """
    if site_option() in {"", f"--site {PRODUCTION}"}:
        return True
    try:
        module = read_sites(Path.cwd()).get(PRODUCTION)
    except (UsageError, OSError):
        return False
    return module is not None and module == os.environ.get("DJANGO_SETTINGS_MODULE")
