"""Analyze migrations in the retained releases, and store what later deploys need to know."""

from __future__ import annotations

import json
import shlex
import tempfile
from importlib.resources import files as package_files
from typing import TYPE_CHECKING, Any

from . import durable, releases
from .system import MESSAGE_PREFIX, StepFailed, quote_output, read_text, try_run

if TYPE_CHECKING:
    from .installed import Code
    from .site import Site

CATALOGS = "migration-catalogs"
KEPT = "kept-migrations"


def find_releases(site: Site) -> dict[str, Code]:
    """Return the code of each complete release, starting with the release in service."""
    found: dict[str, Code] = {}
    for release_id in releases.by_importance(site) if site.releases.is_dir() else []:
        if build := releases.find_build(site, release_id):
            # In the records of release 0.5, only this script names the directory of manage.py.
            script = build["files"][str(site.manage_script)]
            found[release_id] = {
                "user": site.name,
                "python": str(site.releases / release_id / ".venv/bin/python"),
                "directory": shlex.split(script.partition("\ncd ")[2], comments=True)[0],
                "env_file": build["files"][str(site.env_file)],
                "layout": build.get("layout"),
            }
    return found


def run_script(
    site: Site, code: Code, environment: dict[str, str], request: dict[str, Any]
) -> dict[str, Any]:
    """Pass a request to `analysis_script.py` in the given code, and return the response."""
    script = package_files(__package__).joinpath("analysis_script.py").read_text(encoding="utf-8")
    with tempfile.TemporaryFile() as stdin:
        stdin.write(json.dumps({**request, "prefix": MESSAGE_PREFIX}).encode())
        stdin.seek(0)
        result = try_run(
            [code["python"], "-c", script],
            user=code["user"],
            cwd=code["directory"],
            environment=environment,
            stdin=stdin,
        )
    for line in result.stdout.splitlines():
        if line.startswith(MESSAGE_PREFIX):
            return dict(json.loads(line.removeprefix(MESSAGE_PREFIX)))
    raise StepFailed(
        f"The migrations in {code['directory']} could not be analyzed:\n"
        f"{quote_output(result.stderr)}\n{releases.RETRY_ADVICE}"
    )


def read_record(site: Site, name: str) -> dict[str, Any]:
    """Return the record `CATALOGS` or `KEPT`."""
    return dict(json.loads(read_text(site.records / name) or "{}"))


def write_record(site: Site, name: str, value: dict[str, Any]) -> None:
    """Replace the record `CATALOGS` or `KEPT`."""
    durable.write_text(site.records / name, json.dumps(value), mode=0o600)
