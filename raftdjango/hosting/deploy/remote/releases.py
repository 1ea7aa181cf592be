"""Keep the records of the releases, run their management commands, and delete old releases.

A release is a directory with the project's code and a virtual environment of its own. The site's
user builds it, and root then takes it over. Since the site cannot write to a release, a release
never holds data, and deleting it is safe.

A release is complete once its record exists. A directory without a record is left over from an
interrupted deploy, has never been in service, and is built again.
"""

from __future__ import annotations

import json
import re
import shutil
from typing import TYPE_CHECKING, Any

from . import durable, services, toolchain, transfers
from .project_process import Project
from .system import StepFailed, parse_json, progress, read_text, run, try_run

if TYPE_CHECKING:
    from pathlib import Path
    from subprocess import CompletedProcess

    from .records import Build, Release
    from .services import Files
    from .site import Site

RELEASES_KEPT = 3
HISTORY_LENGTH = 200
RELEASE_VARIABLE = "RAFTDJANGO_RELEASE"
RELEASE_ID_PATTERN = re.compile(r"[0-9a-f]{12}")
RETRY_ADVICE = "Fix the cause, and deploy again."
STATUS_ARGUMENTS = ["raftctl", "status", "--all", "--json", "--skip-checks", "--timeout", "10"]


def find_build(site: Site, release_id: str) -> Build | None:
    """Return the record of a release, or None if the release is not complete on this machine."""
    text = read_text(_record_path(site, release_id))
    return None if text is None or not (site.releases / release_id).is_dir() else json.loads(text)


def version_of(site: Site, release_id: str) -> str:
    """Return the version of raftdjango in a release, or "" if the release is not complete."""
    build = find_build(site, release_id)
    # Every deploy since 0.5 has checked that the packages include this line.
    match = re.search(r"^raftdjango==(.+)$", build["packages"] if build else "", re.MULTILINE)
    return match[1] if match else ""


def is_legacy(build: Build) -> bool:
    """Return whether an earlier raftdjango has built a release for the hosting of version 0.5."""
    return "--legacy" in build["release"]["systemd_options"]


def files_of(site: Site, release_id: str) -> Files:
    """Return the files that select a complete release."""
    record = find_build(site, release_id)
    assert record is not None
    return record["files"]


def current_build(site: Site) -> Build | None:
    """Return the record of the release that was last in service, if any."""
    return next(filter(None, (find_build(site, name) for name in history(site))), None)


def builds(site: Site) -> dict[str, Build]:
    """Return the records of the complete releases by id, starting with the release in service."""
    records = {release_id: find_build(site, release_id) for release_id in by_importance(site)}
    return {release_id: record for release_id, record in records.items() if record}


def _record_path(site: Site, release_id: str) -> Path:
    return site.records / f"{release_id}.json"


def archive_path(site: Site, release_id: str) -> Path:
    """Return where a release's code is kept as it was uploaded, for new machines."""
    return site.records / f"{release_id}.tar.gz"


def read_archive(site: Site, release_id: str, offset: int) -> str:
    """Return a chunk of that archive in Base64, or "" at its end or if there is no archive."""
    path = archive_path(site, release_id)
    return transfers.read(site, str(path), offset) if path.exists() else ""


def project_of(site: Site, release: Release, *arguments: str) -> Project:
    """Return how to load a release's code with the given arguments of manage.py."""
    root = site.releases / release["id"]
    python, directory = root / ".venv/bin/python", root / release["project_directory"]
    return Project(str(python), str(directory), site.name, release["environment"], arguments)


def write_record(site: Site, release_id: str, result: Build) -> None:
    """Create or replace the record that marks a release as complete."""
    durable.write_text(_record_path(site, release_id), json.dumps(result), mode=0o600)


def run_command(
    site: Site, release: Release, arguments: list[str], advice: str = RETRY_ADVICE
) -> CompletedProcess[str]:
    """Run a management command of the given release in a process of its own."""
    project = project_of(site, release)
    return run(
        [project.python, "manage.py", *arguments],
        user=site.name,
        cwd=project.directory,
        environment=project.environment,
        advice=advice,
    )


def manage(site: Site, release: Release, arguments: list[str]) -> str:
    """Run a management command of the given release, and return its output."""
    return run_command(site, release, arguments).stdout


def import_uploads(site: Site, release: Release, directories: dict[str, str]) -> None:
    """Copy the files in each directory to the release's storage that has the given alias."""
    for alias, directory in directories.items():
        if try_run(["test", "-d", directory], user=site.name).returncode:
            continue
        progress(f"Importing the uploads in {directory}.")
        result = run_command(
            site,
            release,
            ["raftfiles", "import", directory, f"--storage={alias}"],
            advice=f"If files were skipped, rename them or move them out of {directory} on this "
            "machine. Then deploy again.",
        )
        progress(result.stdout.strip())


def get_statuses(site: Site, release: Release) -> dict[str, Any]:
    """Return the raftnode's status for each database, or an empty dictionary if it gives none."""
    # The installed release knows which databases the running raftnode has. A site that was set up
    # by hand has no script for it.
    if site.manage_script.exists():
        return parse_json(try_run([site.manage_script, *STATUS_ARGUMENTS], user=site.name).stdout)
    return get_release_statuses(site, release)


def get_release_statuses(site: Site, release: Release) -> dict[str, Any]:
    """Return the status of each of the release's databases, or an empty dictionary on failure."""
    try:
        return parse_json(manage(site, release, STATUS_ARGUMENTS))
    except StepFailed:
        return {}


def set_current(site: Site, release_id: str) -> None:
    """Record that a release has started successfully."""
    release_ids = list(dict.fromkeys([release_id, *history(site)]))[:HISTORY_LENGTH]
    durable.write_text(site.records / "history", "\n".join(release_ids), mode=0o600)
    durable.set_link(site.current_link, site.releases / release_id)


def history(site: Site) -> list[str]:
    """Return the releases that have been in service, latest first."""
    current = [site.current_link.readlink().name] if site.current_link.is_symlink() else []
    return list(dict.fromkeys(current + (read_text(site.records / "history") or "").split()))


def by_importance(site: Site) -> list[str]:
    """Return the releases that have been in service, then other complete ones, then the rest."""

    def rank(name: str) -> tuple[bool, float]:
        return _record_path(site, name).exists(), (site.releases / name).stat().st_mtime

    names = [
        path.name for path in site.releases.iterdir() if RELEASE_ID_PATTERN.fullmatch(path.name)
    ]
    served = [name for name in history(site) if name in names]
    return list(dict.fromkeys([*served, *sorted(names, key=rank, reverse=True)]))


def prune(site: Site) -> None:
    """Delete old releases, but not the last ones in service, whose pages may still be open."""
    # A raftnode can outlive many releases, and it imports some modules only when it needs them.
    raftnode_release = services.running_release(site, site.raftnode_unit)
    for release_id in by_importance(site)[RELEASES_KEPT:]:
        if release_id != raftnode_release:
            delete(site, release_id)
    records = builds(site).values()
    toolchain.prune(site, {name for record in records for name in record.get("tools", [])})


def delete(site: Site, release_id: str) -> None:
    """Delete a release. The record goes first, so that the remains never count as complete."""
    durable.remove(_record_path(site, release_id))
    durable.remove(archive_path(site, release_id))
    directory = site.releases / release_id
    if directory.exists():
        shutil.rmtree(directory)
