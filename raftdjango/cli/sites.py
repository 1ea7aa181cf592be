"""Select the project and the site that a command acts on. If there is any doubt, ask for `--site`.

This module does not import Django, because a local command runs in a new interpreter afterward.
"""

from __future__ import annotations

import os
import re
import shlex
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.ops.errors import UsageError
from raftdjango.ops.site_record import (
    FILE_NAME,
    PRODUCTION,
    is_module_name,
    read_sites,
    site_lines,
)
from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from raftdjango.utils.files.project_files import python_files

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.cli.catalog import Entry

PRODUCTION_CALL = re.compile(rb"^[ \t]*configure_production\(", re.MULTILINE)
DEPLOY_SETTING = re.compile(
    rb"""^[^#\n]*(?:\bconfigure_production\b|["']DEPLOY["']|\bDEPLOY=)""", re.MULTILINE
)
"""Matches any spelling that can make a module deployable, at the price of some false matches."""
STAR_IMPORT = re.compile(rb"^from ([\w.]+) import \*", re.MULTILINE)


def find_manage_py(start: Path) -> Path:
    """Return the nearest `manage.py`, without leaving the repository."""
    visited = []
    for directory in (start, *start.parents):
        visited.append(directory)
        path = directory / "manage.py"
        # Another user could leave a script in a shared directory such as /tmp.
        if path.is_file() and path.stat().st_uid in _trusted_owners(start, path):
            return path
        if (directory / ".git").exists():
            return _find_below(visited)
    return _find_below([start])


def _trusted_owners(start: Path, path: Path) -> set[int]:
    return {0, (path if path.parent == start else start).stat().st_uid}


def _find_below(directories: list[Path]) -> Path:
    """Return the `manage.py` of a project that keeps it in a subdirectory such as `src`.

    The nearest directory is searched first, because a repository may contain several projects.
    """
    candidates: list[Path] = next(filter(None, map(_scripts_below, directories)), [])
    if len(candidates) != 1:
        raise UsageError(
            f"There is no manage.py in {directories[0]}. Run this command in the directory that "
            "contains your project's manage.py."
        )
    return candidates[0]


def _scripts_below(directory: Path) -> list[Path]:
    owner = directory.stat().st_uid
    return [
        path
        for path in directory.glob("*/manage.py")
        if path.is_file() and path.stat().st_uid == owner and not path.with_name(".git").exists()
    ]


def select_module(entry: Entry, target: Namespace, manage_py: Path) -> str | None:
    """Return the settings module that a command needs, or None for the choice of `manage.py`."""
    module: str | None = target.settings
    if not entry.uses_ssh:
        return module
    if target.site and module:
        raise UsageError("--site and --settings both select the site. Omit one of them.")
    return _select_site(manage_py, entry, target.site or module)


def _select_site(manage_py: Path, entry: Entry, site: str | None) -> str:
    try:
        module = select_settings(manage_py, site)
    except UsageError as error:
        if site is None and entry.works_locally:
            advice = "To act on this machine's own node instead, add --local."
            raise UsageError(f"{error}\n{advice}") from None
        raise
    os.environ[SITE_OPTION_VARIABLE] = f"--site {shlex.quote(site)}" if site else ""
    return module


def has_any_site(directory: Path) -> bool:
    """Return whether the project may have the settings of production, or of any other site.

    If a site were overlooked, a command that omits `--site` would use the development database.
    """
    return bool(read_sites(directory)) or any(
        # The pattern is slow, so it is not applied to most files.
        (b"DEPLOY" in source or b"configure_production" in source) and DEPLOY_SETTING.search(source)
        for _, source in _read_modules(directory)
    )


def select_settings(manage_py: Path, site: str | None) -> str:
    """Return the settings module for the value of `--site`."""
    if site is None:
        module = _look_up(manage_py.parent, PRODUCTION)
        _check_environment(manage_py, module)
        return module
    if not is_module_name(site):
        raise UsageError(
            "--site needs a name such as staging or a module such as mysite.staging, but got "
            f"{site!r}."
        )
    return _look_up(manage_py.parent, site)


def _look_up(directory: Path, site: str) -> str:
    recorded = read_sites(directory)
    if site in recorded:
        return recorded[site]
    if "." in site or site in recorded.values():
        return site
    if site != PRODUCTION and (directory / f"{site}.py").is_file():
        return site
    return _find_unrecorded(directory, site, recorded)


def _find_unrecorded(directory: Path, site: str, recorded: dict[str, str]) -> str:
    """Find a site that release 0.6 set up, or whose module is a copy of production's."""
    modules = dict(sorted(_find_deployable_modules(directory)))
    names = {site, "prod"} if site == PRODUCTION else {site}
    matches = [module for module, source in modules.items() if names & _site_names(module, source)]
    if len(matches) == 1:
        return matches[0]
    unrecorded = [module for module in modules if module not in recorded.values()]
    raise UsageError(_explain_unknown(directory, site, [*recorded, *unrecorded]))


def _site_names(module: str, source: bytes) -> set[str]:
    """Return the values of `--site` that may refer to a settings module."""
    stem = module.rpartition(".")[2]
    names = {stem, re.sub(r"^settings_|_settings$", "", stem)}
    # If a site's settings use other data, init extends them in a new module with this name.
    if stem == "cluster" and (base := STAR_IMPORT.search(source)):
        names |= _site_names(base[1].decode(), b"")
    return names


def _find_deployable_modules(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the name and source code of each module that calls `configure_production()`."""
    for path, source in _read_modules(directory):
        if PRODUCTION_CALL.search(source):
            parts = path.relative_to(directory).with_suffix("").parts
            if parts[0] == "src" and not (directory / "src" / "__init__.py").exists():
                parts = parts[1:]
            yield ".".join(parts).removesuffix(".__init__"), source


def _read_modules(directory: Path) -> Iterator[tuple[Path, bytes]]:
    for path in python_files(directory):
        with suppress(OSError):
            yield path, path.read_bytes()


def _explain_unknown(directory: Path, site: str, choices: list[str]) -> str:
    choice = "To configure production, run 'raftdjango init --production'."
    if choices:
        choice = f"Pass --site with one of these: {', '.join(choices)}."
    message = (
        f"The settings of the site {site!r} are not known. {choice}\nIf the site already has a "
        f"settings module, record it in {directory / FILE_NAME}:"
    )
    return "\n    ".join([message, *site_lines(site, f"mysite.{site}")])


def _check_environment(manage_py: Path, production: str) -> None:
    """Raise `UsageError` if the user may expect `DJANGO_SETTINGS_MODULE` to select the site."""
    module = os.environ.get("DJANGO_SETTINGS_MODULE")
    if not module or module == production:
        return
    # Editors and direnv export the development settings, which say nothing about the site.
    default = rf"""setdefault\(\s*["']DJANGO_SETTINGS_MODULE["'],\s*["']{re.escape(module)}["']"""
    if not re.search(default.encode(), manage_py.read_bytes()):
        raise UsageError(
            f"DJANGO_SETTINGS_MODULE is {module}, but production uses {production}. Select the "
            f"site with '--site {PRODUCTION}' or '--site {module}', or unset the variable."
        )
