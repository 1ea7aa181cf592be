"""Build a release beside the running one, run its management commands, and delete old releases.

A release is a directory with the project's code and a virtual environment of its own. The site's
user builds it, and root then takes it over. Since the site cannot write to a release, a release
never holds data, and deleting it is safe.

A release is complete once its record exists. A directory without a record is left over from an
interrupted deploy, has never been in service, and is built again.
"""

from __future__ import annotations

import base64
import json
import re
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from . import durable
from .provisioning import create_directory
from .site import UNIT_DIRECTORY
from .system import StepFailed, progress, read_text, run, try_run

if TYPE_CHECKING:
    from subprocess import CompletedProcess

    from .services import Files
    from .site import Site

RELEASES_KEPT = 3
RELEASE_ID_PATTERN = re.compile(r"[0-9a-f]{12}")
RETRY_ADVICE = "Fix the cause, and deploy again."
MANAGE_SCRIPT = """\
#!/bin/sh
# Runs a management command as the site's user, with the environment of the site's services.
[ "$(id -un)" = {user} ] || exec /usr/sbin/runuser -u {user} -- "$0" "$@"
set -ae
. {env_file}
cd {directory}
exec {python} manage.py "$@"
"""


class Release(TypedDict):
    """The input from which a release is built on one machine."""

    id: str
    version: str
    """The version of raftdjango that runs the deploy."""
    project_directory: str
    """The directory of manage.py, relative to the root of the repository."""
    requirements: str
    environment: dict[str, str]
    env_file: str
    """The same variables in the format of systemd's environment files."""
    systemd_options: list[str]
    has_static_files: bool


class Build(TypedDict):
    """The result of building a release on one machine."""

    packages: str
    """The versions of the installed packages, in the format of a pip constraints file."""
    files: Files
    paths: dict[str, Any]
    """The paths that the settings name on this machine, from `raftctl systemd --json`."""


def find_build(site: Site, release_id: str) -> Build | None:
    """Return the record of a release, or None if the release is not complete on this machine."""
    text = read_text(_record_path(site, release_id))
    return None if text is None or not (site.releases / release_id).is_dir() else json.loads(text)


def _record_path(site: Site, release_id: str) -> Path:
    return site.records / f"{release_id}.json"


def _archive_path(site: Site) -> Path:
    return site.records / "upload.tar.gz"


def _project_directory(site: Site, release: Release) -> Path:
    return site.releases / release["id"] / release["project_directory"]


def _python(site: Site, release: Release) -> Path:
    return site.releases / release["id"] / ".venv/bin/python"


# -- Building --------------------------------------------------------------------------------------


def upload(site: Site, offset: int, data: str) -> None:
    """Store one chunk of the archive of the project's code. `data` is in Base64."""
    durable.make_directory(site.records, 0o700)
    with _archive_path(site).open("ab" if offset else "wb") as file:
        file.write(base64.b64decode(data))


def build(site: Site, release: Release, packages: str) -> Build:
    """Unpack the uploaded code, install its requirements and generate its units.

    `packages` lists the versions that another machine has installed for this release, if any.
    """
    _unpack(site, release["id"])
    progress("Installing the requirements.")
    installed_packages = _install_requirements(site, release, packages)
    _check_version(release, installed_packages)
    files, paths = _generate_files(site, release)
    _create_directories(site, release, paths)
    return {"packages": installed_packages, "files": files, "paths": paths}


def _unpack(site: Site, release_id: str) -> None:
    directory = site.releases / release_id
    _delete(site, release_id)
    durable.make_directory(directory)
    shutil.chown(directory, site.name)
    with _archive_path(site).open("rb") as archive:
        run(["tar", "-xzmf", "-"], user=site.name, cwd=directory, stdin=archive)
    durable.remove(_archive_path(site))


def _install_requirements(site: Site, release: Release, packages: str) -> str:
    environment_directory = _python(site, release).parents[1]
    run(["/usr/bin/python3", "-m", "venv", environment_directory], user=site.name)
    constraints = environment_directory / "constraints.txt"
    durable.write_text(constraints, packages)
    pip = ["-m", "pip", "--disable-pip-version-check", "--no-input"]
    _run_python(
        site,
        release,
        [*pip, "install", "--quiet", "-r", release["requirements"], "-c", str(constraints)],
        advice="If a package needs a compiler or a library, add its Debian package to "
        f"DEPLOY['PACKAGES']. {RETRY_ADVICE}",
    )
    # pip and setuptools come with the machine's Python, so their versions may differ.
    options = ["--format=freeze", "--exclude=pip", "--exclude=setuptools", "--exclude-editable"]
    return _run_python(site, release, [*pip, "list", *options]).stdout


def _check_version(release: Release, packages: str) -> None:
    if f"raftdjango=={release['version']}" not in packages.splitlines():
        raise StepFailed(
            f"{release['requirements']} does not install raftdjango {release['version']}, the "
            "version that is running this command. Add that version to the file, or install the "
            "file's version on your computer."
        )


def _generate_files(site: Site, release: Release) -> tuple[Files, dict[str, Any]]:
    with tempfile.TemporaryDirectory() as output:
        shutil.chown(output, site.name)
        arguments = ["raftctl", "systemd", output, "--json", *release["systemd_options"]]
        result = _run_python(site, release, ["manage.py", *arguments])
        report = parse_json(result.stdout)
        units = {unit: read_text(Path(output, unit)) for unit in site.units}
    if units[site.web_unit] is None:
        raise StepFailed(
            f"The release has no web server. Add gunicorn to {release['requirements']} or, for "
            "ASGI or another server, set DEPLOY['WEB'] to the server's command."
        )
    files = {str(UNIT_DIRECTORY / unit): text for unit, text in units.items() if text}
    files[str(site.env_file)] = release["env_file"]
    files[str(site.manage_script)] = MANAGE_SCRIPT.format(
        user=shlex.quote(site.name),
        env_file=shlex.quote(str(site.env_file)),
        directory=shlex.quote(str(_project_directory(site, release))),
        python=shlex.quote(str(_python(site, release))),
    )
    return files, report["paths"]


def parse_json(output: str) -> dict[str, Any]:
    """Return the JSON object that a command printed, ignoring anything that the project printed."""
    for match in reversed(list(re.finditer(r'^\{(?="|\n)', output, re.MULTILINE))):
        try:
            return dict(json.JSONDecoder().raw_decode(output, match.start())[0])
        except ValueError:
            continue
    return {}


def _create_directories(site: Site, release: Release, paths: dict[str, Any]) -> None:
    for directory in map(Path, paths["writable"]):
        if directory.is_relative_to(site.releases.resolve()):
            raise StepFailed(
                f"Your settings have the site write to {directory}, but the code's directory is "
                "read-only and is replaced at every deploy. Use absolute paths, such as "
                f"/srv/{site.name}/data, for databases, uploads and log files."
            )
        create_directory(site, directory)
    if release["has_static_files"] and paths["static_root"]:
        create_directory(site, Path(paths["static_root"]))


def finish(site: Site, release: Release, result: Build) -> str:
    """Check the release, collect its static files and record it. Return the checks' warnings."""
    if release["has_static_files"]:
        progress("Collecting static files.")
        _run_python(site, release, ["manage.py", "collectstatic", "--no-input", "--skip-checks"])
        if static_root := result["paths"]["static_root"]:
            # It may be on a network file system, where root has no privileges.
            durable.sync_file_systems(static_root, user=site.name)
    progress("Running check --deploy.")
    check = _run_python(site, release, ["manage.py", "check", "--deploy"])
    directory = site.releases / release["id"]
    # The site cannot cache bytecode later. A file that does not compile may be a template.
    compile_all = ["-m", "compileall", "-qq", "-x", r"/\.venv/", str(directory)]
    try_run([_python(site, release), *compile_all], user=site.name)
    run(["chown", "-R", "--no-dereference", f"root:{site.name}", directory])
    run(["chmod", "-R", "g+rX,go-w", directory])
    durable.sync_file_systems(directory)
    durable.write_text(_record_path(site, release["id"]), json.dumps(result), mode=0o600)
    return check.stderr.strip()


# -- Using and deleting ----------------------------------------------------------------------------


def _run_python(
    site: Site, release: Release, arguments: list[str], advice: str = RETRY_ADVICE
) -> CompletedProcess[str]:
    return run(
        [_python(site, release), *arguments],
        user=site.name,
        cwd=_project_directory(site, release),
        environment=release["environment"],
        advice=advice,
    )


def manage(site: Site, release: Release, arguments: list[str]) -> str:
    """Run a management command of the given release, and return its output."""
    return _run_python(site, release, ["manage.py", *arguments]).stdout


def get_statuses(site: Site, release: Release) -> dict[str, Any]:
    """Return the raftnode's status for each database, or an empty dictionary if it gives none."""
    arguments = ["raftctl", "status", "--all", "--json", "--skip-checks", "--timeout", "10"]
    # The installed release knows which databases the running raftnode has. A site that was set up
    # by hand has no script for it.
    if site.manage_script.exists():
        return parse_json(try_run([site.manage_script, *arguments], user=site.name).stdout)
    try:
        return parse_json(manage(site, release, arguments))
    except StepFailed:
        return {}


def prune(site: Site, release_id: str) -> None:
    """Delete all but the newest releases. The given release is in service, and is always kept."""
    others = [
        directory
        for directory in site.releases.iterdir()
        if RELEASE_ID_PATTERN.fullmatch(directory.name) and directory.name != release_id
    ]
    others.sort(key=lambda directory: directory.stat().st_mtime, reverse=True)
    for directory in others[RELEASES_KEPT - 1 :]:
        _delete(site, directory.name)


def _delete(site: Site, release_id: str) -> None:
    # Delete the record first, so that a partly deleted release never counts as complete.
    durable.remove(_record_path(site, release_id))
    directory = site.releases / release_id
    if directory.exists():
        shutil.rmtree(directory)
