"""Select the deployed site that a command acts on. If there is any doubt, ask for `--site`."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.init.modules import python_files
from raftdjango.ops.errors import UsageError
from raftdjango.ops.site_record import (
    FILE_NAME,
    PRODUCTION,
    is_module_name,
    read_sites,
    site_lines,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

PRODUCTION_CALL = re.compile(rb"^[ \t]*configure_production\(", re.MULTILINE)
DEPLOY_SETTING = re.compile(
    rb"""^[^#\n]*(?:\bconfigure_production\b|["']DEPLOY["']|\bDEPLOY=)""", re.MULTILINE
)
"""Matches any spelling that can make a module deployable, at the price of some false matches."""
STAR_IMPORT = re.compile(rb"^from ([\w.]+) import \*", re.MULTILINE)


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
