"""Build a release beside the running one. The functions are in the order of a deploy's calls.

The project is loaded once to describe the release, which yields its layout, its fingerprint and its
units. The project's own build commands run in processes of their own, exactly as they are written.
"""

from __future__ import annotations

import base64
import hashlib
import os
import pwd
import shlex
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from . import (
    build_commands,
    durable,
    package_links,
    probes,
    project_process,
    proxy,
    releases,
    services,
    shared_packages,
    toolchain,
    unit_validation,
)
from .project_process import Project, read_script
from .provisioning import make_read_only
from .releases import RELEASE_VARIABLE
from .site import UNIT_DIRECTORY
from .system import StepFailed, parse_json, progress, run, try_run
from .virtualenvs import Virtualenv

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .layout import Layout
    from .records import Build, Fingerprint, Installation, Release
    from .services import Files
    from .site import Site

DESCRIBING = ("raftctl", "systemd", "--json")
"""With these arguments, a project loads even if an app needs files that are not built yet."""
MANAGE_SCRIPT = """\
#!/bin/sh
# Runs a management command as the site's user, with the environment of the site's services.
[ "$(id -un)" = {user} ] || exec /usr/sbin/runuser -u {user} -- "$0" "$@"
set -ae
. {env_file}
export {release_assignment}
cd {directory}
[ "${{1-}}" != raftdjango ] || exec env RAFTDJANGO_LOCAL=1 {python} -m "$@"
exec {python} manage.py "$@"
"""

_virtualenvs: dict[Path, Virtualenv] = {}
"""The environment of each release between `resolve()` and `install()`."""
_described_at: dict[str, float] = {}
"""The Unix time at which `describe()` began, by release."""

SYSTEM_DIRECTORIES = (
    *(f"/{name}" for name in ("bin", "boot", "etc", "lib", "proc", "root", "run", "sbin", "sys")),
    *(f"/usr/{name}" for name in ("bin", "lib", "lib64", "libexec", "sbin", "share")),
    *(f"/usr/local/{name}" for name in ("bin", "etc", "lib", "sbin", "share")),
    *(f"/var/lib/{name}" for name in ("apt", "cloud", "dpkg", "polkit-1", "systemd")),
    "/var/cache/apt",
    "/var/spool/cron",
)
NGINX_ROOT = "/usr/share/nginx/html"
"""A common location for `STATIC_ROOT`."""


def _archive_path(site: Site) -> Path:
    return site.records / "upload.tar.gz"


def upload(site: Site, offset: int, data: str) -> None:
    """Store one chunk of the archive of the project's code. `data` is in Base64."""
    durable.make_directory(site.records, 0o700)
    with _archive_path(site).open("ab" if offset else "wb") as file:
        file.write(base64.b64decode(data))
        file.flush()
        os.fsync(file.fileno())


def unpack(site: Site, release: Release) -> None:
    """Unpack the uploaded code, and keep its archive."""
    directory = site.releases / release["id"]
    releases.delete(site, release["id"])
    durable.make_directory(directory)
    shutil.chown(directory, site.name)
    with _archive_path(site).open("rb") as archive:
        run(
            ["tar", "-xzmf", "-", "--anchored", "--exclude=.venv"],
            user=site.name,
            cwd=directory,
            stdin=archive,
        )
    kept = _archive_path(site).rename(releases.archive_path(site, release["id"]))
    durable.sync_directory(kept.parent)


def current_packages(site: Site) -> str:
    """Return the versions of the packages that were last in service, if any."""
    record = releases.current_build(site)
    return record["packages"] if record else ""


def _start_virtualenv(site: Site, release: Release) -> Virtualenv:
    """Provide the tools, and link the packages that an earlier release has installed."""
    virtualenv = Virtualenv(site, release, toolchain.provide(site, release))
    for other_id, record in releases.builds(site).items():
        if record.get("reuse_key") == virtualenv.reuse_key:
            package_links.link(site.releases / other_id / ".venv", virtualenv.directory, site.name)
            break
    return virtualenv


def resolve(site: Site, release: Release, preferred: dict[str, str]) -> str:
    """Return the versions that all machines should install for an unpacked release."""
    if record := shared_packages.find(site, release):
        return record["packages"]
    virtualenv = _virtualenvs[site.releases / release["id"]] = _start_virtualenv(site, release)
    return virtualenv.resolve(preferred)


def install(site: Site, release: Release, packages: str) -> Installation:
    """Install the given versions for an unpacked release, without touching the site's data."""
    directory = site.releases / release["id"]
    record = shared_packages.find(site, release)
    if record and packages in {"", record["packages"]}:
        progress("The requirements have not changed.")
        tools = shared_packages.link(site, release, record)
        packages, reuse_key = record["packages"], record["reuse_key"]
    else:
        virtualenv = _virtualenvs.pop(directory, None) or _start_virtualenv(site, release)
        progress("Installing the requirements.")
        packages, reuse_key = virtualenv.install(packages), virtualenv.reuse_key
        tools = virtualenv.tools.directory_names(site)
    _check_version(release, packages)
    earlier = [site.releases / release_id for release_id in releases.builds(site)]
    command = [releases.project_of(site, release).python, "-I", "-c", read_script("bytecode.py")]
    try_run([*command, directory, *earlier[:1]], user=site.name)
    layout = layout_of(site, release)
    return {"packages": packages, "layout": layout, "tools": tools, "reuse_key": reuse_key}


def layout_of(site: Site, release: Release) -> Layout:
    """Return where an installed release stores data."""
    return load_layout(releases.project_of(site, release, *DESCRIBING))


def load_layout(project: Project) -> Layout:
    """Return where a project stores data."""
    name = "_raftdjango_layout"
    sources = {name: read_script("layout.py")}
    request = {"sources": sources, "module": name, "function": "describe", "args": []}
    failure = f"The settings in {project.directory} cannot be loaded"
    return cast("Layout", project_process.call(project, request, failure)["result"])


def describe(
    site: Site, release: Release, installation: Installation, *, unavailable: Sequence[str] = ()
) -> Build:
    """Create the directories of an installed release, and generate its units."""
    # Every management command opens the log files, including the command that generates the units.
    create_directories(site, log_directories(installation["layout"]))
    _described_at[release["id"]] = time.time_ns() / 1e9
    # This comes first, because generating the units imports modules that a raftnode does not.
    fingerprint = read_fingerprint(site, release, *DESCRIBING)
    files, report = generate_files(site, release)
    paths = report["paths"]
    # Creating a directory below an empty mount point would hide the outage.
    skipped = {Path(path).resolve() for path in unavailable}
    create_directories(site, sorted(set(map(Path, paths["writable"])) - skipped))
    if release["has_static_files"] and paths["static_root"]:
        create_directory(site, Path(paths["static_root"]))
    result = {
        **installation,
        "files": files,
        "paths": paths,
        "warnings": report["warnings"],
        "release": release,
        "fingerprint": fingerprint,
        "static_key": compute_static_key(site, release, installation, report),
    }
    return cast("Build", result)


def log_directories(layout: Layout) -> list[Path]:
    """Return the directories of the log files, preceded by the data directories that contain them.

    A data directory that was merely created as a parent would belong to root.
    """
    directories = {Path(file).parent for file in layout["log_files"]}
    parents = {parent for directory in directories for parent in directory.parents}
    data_directories = {Path(file).parent for file in layout["databases"].values()}
    data_directories.update(map(Path, [*layout["storages"].values(), *layout["others"].values()]))
    return sorted(directories | (parents & data_directories))


def _check_version(release: Release, packages: str) -> None:
    if f"raftdjango=={release['version']}" not in packages.splitlines():
        file = release["dependencies"]["file"]
        raise StepFailed(
            f"{file} does not install raftdjango {release['version']}, the "
            "version that is running this command. Add that version to the file, or install the "
            "file's version on your computer."
        )


def generate_files(site: Site, release: Release) -> tuple[Files, dict[str, Any]]:
    """Return the files that select a release, and the report of `raftctl systemd`."""
    project = releases.project_of(site, release, *DESCRIBING)
    with tempfile.TemporaryDirectory() as output:
        shutil.chown(output, site.name)
        arguments = ["raftctl", "systemd", output, "--json", *release["systemd_options"]]
        report = parse_json(project_process.manage(project, arguments))
        project_process.end_process()
        units = read_units(site, release["id"], Path(output))
        proxy_file = Path(output, f"{site.node}.proxy.json")
        proxy_text = _read_generated(site, proxy_file) if proxy_file.exists() else None
    if site.web_unit not in units:
        raise StepFailed(
            f"The release has no web server. Add gunicorn to {release['dependencies']['file']}, or "
            "uvicorn[standard] if your settings have ASGI_APPLICATION. To run another server "
            "without the proxy, set DEPLOY['WEB'] to its command."
        )
    services.check_can_install(site, units)
    if report["problems"]:
        raise StepFailed("\n".join(report["problems"]))
    files = {str(UNIT_DIRECTORY / unit): text for unit, text in units.items()}
    if proxy_text:
        files[str(site.proxy_file)] = proxy_text
    else:
        files[str(UNIT_DIRECTORY / site.web_unit)] += f"\n{probes.PORT_COMMENT}{site.web_port}\n"
    files[str(site.env_file)] = release["env_file"]
    files[str(site.manage_script)] = MANAGE_SCRIPT.format(
        user=shlex.quote(site.name),
        env_file=shlex.quote(str(site.env_file)),
        release_assignment=f"{RELEASE_VARIABLE}=${{{RELEASE_VARIABLE}-{release['id']}}}",
        directory=shlex.quote(project.directory),
        python=shlex.quote(project.python),
    )
    return files, report


def read_units(site: Site, release_id: str, directory: Path) -> dict[str, str]:
    """Validate the units of `raftctl systemd`, and return them in the order of installation."""
    # Only the services that run the project's code read the environment file.
    env_file_line = f"\nEnvironmentFile={site.env_file}\n"
    release_line = f"Environment={RELEASE_VARIABLE}={release_id}\n"
    units = {}
    for path in sorted(directory.iterdir()):
        if path.suffix in unit_validation.SECTIONS:
            units[path.name] = _read_generated(site, path)
    unit_validation.validate(site, units)
    for unit in units.keys() - {site.raftnode_unit}:
        units[unit] = units[unit].replace(env_file_line, env_file_line + release_line)
    # The proxy and the socket are installed before the web server that needs them.
    return dict(sorted(units.items(), key=lambda item: env_file_line in item[1]))


def _read_generated(site: Site, path: Path) -> str:
    return unit_validation.read_generated(path, pwd.getpwnam(site.name).pw_uid)


def create_directories(site: Site, directories: list[Path]) -> None:
    """Create directories for the site's data."""
    for directory in map(Path.resolve, directories):
        if directory.is_relative_to(site.releases.resolve()):
            raise StepFailed(
                f"Your settings have the site write to {directory}, but the code's directory is "
                "read-only and is replaced at every deploy. Use absolute paths, such as "
                f"{site.data_directory}, for databases, uploads and log files."
            )
        create_directory(site, directory)


def build(site: Site, release: Release, result: Build) -> None:
    """Run the build commands."""
    if not copy_static_if_unchanged(site, result, releases.current_build(site)):
        build_commands.run_all(site, release)
    static_root = result["paths"]["static_root"] if release["has_static_files"] else None
    if static_root and not Path(static_root).resolve().is_relative_to(site.releases.resolve()):
        # It may be on a network file system, where root has no privileges.
        durable.sync_file_systems(static_root, user=site.name)


def run_checks(site: Site, release: Release) -> str:
    """Run the system checks in a built release, and return their warnings."""
    progress("Running check --deploy.")
    # This omits the warnings about pending migrations, which the deploy handles itself.
    variables = {**release["environment"], "RAFTDJANGO_DEPLOYING": "1"}
    checked: Release = {**release, "environment": variables}
    return releases.run_command(site, checked, ["check", "--deploy"]).stderr.strip()


def finish(site: Site, release: Release, result: Build) -> None:
    """Make a release that has passed the checks read-only, and record it."""
    root = site.releases / release["id"]
    proxy.validate(site, result["files"])
    built_files = _list_built_files(root, result)
    make_read_only(site, root)
    if built_files or _may_recognize_raftnode(root):
        result["fingerprint"] = read_fingerprint(site, release, "raftnode")
        project_process.end_process()
    if not any(path.is_relative_to(root / ".venv") for path in built_files):
        shared_packages.share(site, release, result)
    releases.write_record(site, release["id"], result)


def _list_built_files(root: Path, result: Build) -> list[Path]:
    """Return the files that were written since `describe()`, except static files and bytecode."""
    since = f"@{_described_at.pop(root.name)}"
    others = ["-name", "__pycache__", "-prune", "-o", "!", "-type", "d", "-newerct", since]
    paths = map(Path, run(["find", root, *others, "-print0"]).stdout.split("\0")[:-1])
    return [path for path in paths if not path.is_relative_to(result["paths"]["static_root"])]


def _may_recognize_raftnode(root: Path) -> bool:
    """Return whether the project could load differently for `raftnode` than for `raftctl`."""
    options = ["--quiet", "--recursive", "--include=*.py", "--exclude-dir=.venv"]
    return try_run(["grep", *options, "-e", "raftnode", "-e", "raftctl", root]).returncode != 1


def read_fingerprint(site: Site, release: Release, *arguments: str) -> Fingerprint:
    """Return what the release's raftnode uses, if the project is loaded with these arguments."""
    project = releases.project_of(site, release, *arguments)
    command = ["raftnode", f"--fingerprint={site.releases / release['id']}"]
    try:
        report, cause = parse_json(project_process.manage(project, command)), ""
    except StepFailed as error:
        report, cause = {}, f" {error}"
    unknown = {"digests": {}, "restart_reason": f"What it uses is unknown.{cause}"}
    return cast("Fingerprint", report if "digests" in report else unknown)


def create_directory(site: Site, directory: Path) -> None:
    """Make sure that the site's user can write to a directory.

    A directory that already has contents is never given to another owner, because it may belong to
    the system or to another site.

    The release's own code reports these paths. Root therefore does not hand over a directory in
    which the system looks for its configuration or programs, such as a unit's directory of
    overrides.
    """
    if _is_writable(site, directory):
        return
    resolved = directory.resolve()
    if is_reserved(site, resolved):
        try_run(["mkdir", "-p", "-m", "750", "--", resolved], user=site.name)
    else:
        # Root has no privileges on most network file systems. The error below applies.
        with suppress(PermissionError):
            durable.make_directory(resolved, 0o750)
            _give_to_user_if_empty(site, resolved)
    if not _is_writable(site, directory):
        raise StepFailed(
            f"The user {site.name} cannot write to {directory}, which your settings name. Create "
            f"that directory and give it to the user with 'chown -R {site.name}', or choose a "
            "directory that only this site uses."
        )


def is_reserved(site: Site, directory: Path) -> bool:
    """Return whether only the operator may give this directory to the site's user."""
    if any(map(directory.is_relative_to, map(Path.resolve, [site.toolchain, site.records.parent]))):
        return True
    if directory.is_relative_to("/home") and "/." in str(directory):
        return True
    exceptions = [NGINX_ROOT, *(f"{parent}/{site.name}" for parent in SYSTEM_DIRECTORIES)]
    is_in_system = any(map(directory.is_relative_to, SYSTEM_DIRECTORIES))
    return is_in_system and not any(map(directory.is_relative_to, exceptions))


def _give_to_user_if_empty(site: Site, directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        # The user may own a parent, and may have replaced it with a link since the check.
        opened = Path("/proc/self/fd", str(descriptor))
        if opened.resolve() == directory and not any(opened.iterdir()):
            shutil.chown(opened, site.name)
            durable.sync_directory(opened)
    finally:
        os.close(descriptor)


def _is_writable(site: Site, directory: Path) -> bool:
    # The shell's `test` asks the kernel. The program of that name from uutils, which Ubuntu ships,
    # compares the mode bits, and overlooks supplementary groups and access control lists.
    return try_run(["sh", "-c", 'test -w "$1"', "sh", directory], user=site.name).returncode == 0


def compute_static_key(
    site: Site, release: Release, installation: Installation, report: dict[str, Any]
) -> str | None:
    """Return a key that is equal for two releases only if their `STATIC_ROOT` will be identical.

    `report` is the output of `raftctl systemd --json`.
    """
    static_root = report["paths"]["static_root"]
    # A build command could change the sources as well as the collected files.
    if release["build"] or not (release["has_static_files"] and static_root):
        return None
    directory = Path(static_root).resolve()
    is_private = directory.is_relative_to((site.releases / release["id"]).resolve())
    if not report.get("static_digest") or not is_private or any(directory.iterdir()):
        return None
    inputs = [report["static_digest"], installation["packages"], installation["reuse_key"]]
    return hashlib.sha256(ascii(inputs).encode()).hexdigest()


def copy_static_if_unchanged(site: Site, build: Build, previous: Build | None) -> bool:
    """Fill the build's `STATIC_ROOT` if the keys are equal, and return whether they are."""
    if previous is None or not build.get("static_key"):
        return False
    if build["static_key"] != previous.get("static_key"):
        return False
    progress("The static files have not changed.")
    directories = [item["paths"]["static_root"] for item in (previous, build)]
    # Keeping the modification times also keeps the copies in the browsers' caches valid.
    run(["cp", "-RT", "--preserve=mode,timestamps", "--", *directories], user=site.name)
    return True
