"""Find uv, and read the files of a project that uses uv or Poetry."""

import os
import shutil
import sys
import tomllib
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Any

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.user_files import read_text

LOCK_FILE = "uv.lock"
UV_NOT_FOUND = "The project has a uv.lock, but uv was not found. Install uv, or add it to PATH."
POETRY_NOT_FOUND = (
    "The project has a poetry.lock, but Poetry was not found. Install Poetry, or add it to PATH."
)


def find_uv() -> str | None:
    """Return the path of the developer's uv, or None if it is not installed."""
    # `uv run` sets $UV to the path of its own executable.
    beside_python = shutil.which("uv", path=Path(sys.executable).parent)
    return shutil.which(os.environ.get("UV", "uv")) or beside_python


def read_toml(path: Path) -> dict[str, Any]:
    """Return the contents of a file such as `pyproject.toml` or `uv.lock`."""
    try:
        return tomllib.loads(read_text(path))
    except ValueError as error:
        raise OperationAborted(
            f"Could not read {path}: {error}. Fix the file, and run this command again."
        ) from None


def is_project(directory: Path) -> bool:
    """Return whether the directory has a `pyproject.toml` that does more than configure tools."""
    path = directory / "pyproject.toml"
    return path.exists() and "project" in read_toml(path)


def sync_options(pyproject: dict[str, Any], names: Iterable[str]) -> list[str]:
    """Return the options of `uv sync` that select only the groups and extras with these names."""
    options = ["--no-default-groups"]
    for name in names:
        if name in pyproject.get("dependency-groups", {}):
            options.append(f"--group={name}")
        if name in pyproject.get("project", {}).get("optional-dependencies", {}):
            options.append(f"--extra={name}")
    return options


def is_installed_package(pyproject: dict[str, Any]) -> bool:
    """Return whether a Poetry project is itself a package that this computer has installed."""
    # Many projects declare a package that cannot be built, and use `poetry install --no-root`.
    settings = pyproject.get("tool", {}).get("poetry", {})
    name = pyproject.get("project", {}).get("name") or settings.get("name")
    if not name or not settings.get("package-mode", True):
        return False
    return any(metadata.distributions(name=name))
