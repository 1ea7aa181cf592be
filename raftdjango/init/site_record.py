"""Reads and writes `raftdjango.toml`, which names the settings module of each deployed site.

The record is not in `pyproject.toml`, because adding that file changes how other tools treat a
project.
"""

from __future__ import annotations

import re
import tomllib
from typing import TYPE_CHECKING

from raftdjango.init.text import Edit, literal
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from pathlib import Path

FILE_NAME = "raftdjango.toml"
PRODUCTION = "production"
"""The site that commands act on by default."""


def is_module_name(value: object) -> bool:
    """Return whether a value names a module rather than a file."""
    return isinstance(value, str) and bool(re.fullmatch(r"[\w-]+(\.[\w-]+)*(?<!\.py)", value))


def site_lines(name: str, module: str) -> list[str]:
    """Return the TOML table for a new site, which can be appended to the file."""
    return [f"[sites.{name if name.isascii() else literal(name)}]", f"settings = {literal(module)}"]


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


def record_production(directory: Path, module: str) -> Edit:
    """Return the edit that makes a module the default site."""
    comment = "# The site that 'raftdjango deploy' and the other commands act on by default."
    return Edit.of(directory / FILE_NAME).append([comment, *site_lines(PRODUCTION, module)])
