"""Analyze migrations in the retained releases, and store what later deploys need to know."""

from __future__ import annotations

import json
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


def list_versions(site: Site) -> dict[str, str]:
    """Return the raftdjango of each complete release, starting with the release in service."""
    release_ids = releases.by_importance(site) if site.releases.is_dir() else []
    return {
        release_id: releases.version_of(site, release_id)
        for release_id in release_ids
        if releases.find_build(site, release_id)
    }


def get_code(site: Site, release_id: str) -> Code:
    """Return the code of a complete release."""
    build = releases.find_build(site, release_id)
    assert build is not None
    directory = site.releases / release_id
    return {
        "user": site.name,
        "python": str(directory / ".venv/bin/python"),
        "directory": str(directory / build["release"]["project_directory"]),
        "env_file": build["files"][str(site.env_file)],
        "layout": build["layout"],
    }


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
