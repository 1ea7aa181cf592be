"""Install uv, Python and Caddy, which the releases of a site share.

Each tool has a directory that is named after its version. Like a release, it belongs to root, and
is complete once its record exists. It never changes afterward. Installers run as the site's user.
"""

from __future__ import annotations

import hashlib
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from . import durable, pip_settings
from .provisioning import make_read_only
from .system import progress, run, try_run

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from .records import Release
    from .site import Site

SYSTEM_PYTHON = Path("/usr/bin/python3")
RECORD_SUFFIX = ".complete"


class Dependencies(TypedDict):
    """The Python and the packages that a release needs."""

    file: str
    """The requirements file or lock file, relative to manage.py."""
    python: str
    """A minor version, such as "3.14"."""
    requires_python: str
    """The lock file's version specifiers for Python, which may exclude some patch releases."""
    uv: str
    """The requirement that installs uv."""
    sync_options: list[str]
    """uv's options for installing a lock file. This list is empty for a requirements file."""
    index_options: list[str]
    """The lines of a requirements file that specify where to find packages."""
    needs_pip: bool
    """Whether a requirements file has syntax that uv does not support."""
    tested_versions: dict[str, str]
    """The developer's version of each package that a requirements file does not pin."""
    sources_digest: str
    """A digest of the inputs, other than its version, that affect the contents of a package."""
    files_digest: str
    """A digest of the files that list the packages. It is empty if some of them are unknown."""


class Tools(NamedTuple):
    """The programs that build a release's virtual environment, and their configuration."""

    uv: Path
    python: Path
    pip_settings: dict[str, str]

    def directory_names(self, site: Site) -> list[str]:
        """Return the names of the directories in `site.toolchain` that contain these tools."""
        paths = [path for path in (self.uv, self.python) if path != SYSTEM_PYTHON]
        return [path.relative_to(site.toolchain).parts[0] for path in paths]


def provide(site: Site, release: Release) -> Tools:
    """Return the tools for an unpacked release, after installing any that are missing."""
    directory = _directory(site, "uv", release, SYSTEM_PYTHON.resolve().name)
    if not is_complete(directory):
        progress("Installing uv.")
        with _installing(site, directory):
            _install_uv(site, release, directory)
    uv = directory / "bin/uv"
    settings = pip_settings.read(site, directory / "bin/python", release["environment"])
    environment = pip_settings.network_variables(settings) | release["environment"]
    return Tools(uv, _provide_python(site, release, uv, environment), settings)


def _directory(site: Site, tool: str, release: Release, python_version: str) -> Path:
    versions = f"{release['dependencies']['uv']} {python_version}"
    return site.toolchain / f"{tool}-{hashlib.sha256(versions.encode()).hexdigest()[:12]}"


def is_complete(directory: Path) -> bool:
    """Return whether a tool's installation has finished."""
    return directory.with_suffix(RECORD_SUFFIX).exists() and directory.is_dir()


@contextmanager
def _installing(site: Site, directory: Path) -> Iterator[None]:
    _delete(directory)
    durable.make_directory(directory)
    shutil.chown(directory, site.name)
    yield
    make_read_only(site, directory)
    durable.write_text(directory.with_suffix(RECORD_SUFFIX), "")


def install_program(program: Path, contents: bytes) -> None:
    """Install a tool that consists of one verified file, which the site's user never owns."""
    durable.write_bytes(program, contents, mode=0o755)
    durable.write_text(program.parent.with_suffix(RECORD_SUFFIX), "")


def _install_uv(site: Site, release: Release, directory: Path) -> None:
    """Install uv's wheel, because Debian 12 and Ubuntu 24.04 have no package for uv."""
    run([SYSTEM_PYTHON, "-m", "venv", directory], user=site.name)
    requirement = release["dependencies"]["uv"]
    environment = release["environment"] | {"PIP_REQUIRE_HASHES": "0"}
    cwd = site.releases / release["id"] / release["project_directory"]
    pip = [f"{directory}/bin/python", "-I", "-m", "pip", "--disable-pip-version-check"]
    command = [*pip, "install", "--no-input", "--no-cache-dir", "--only-binary=uv", requirement]
    # The project's own index may be the only index that the machine can reach.
    if index_options := release["dependencies"]["index_options"]:
        with tempfile.NamedTemporaryFile("w", encoding="utf-8") as file:
            file.write("\n".join(index_options))
            file.flush()
            shutil.chown(file.name, site.name)
            try_run([*command, "-r", file.name], user=site.name, cwd=cwd, environment=environment)
    advice = (
        f"The deploy needs the Python package {requirement}. Make it available to pip on this "
        "machine, for example by adding it to your package index, and deploy again."
    )
    run(command, user=site.name, cwd=cwd, environment=environment, advice=advice)


def _provide_python(site: Site, release: Release, uv: Path, environment: dict[str, str]) -> Path:
    version = release["dependencies"]["python"]
    request = f"=={version}.*,{release['dependencies']['requires_python']}".rstrip(",")
    if _is_system_python_suitable(site, uv, request):
        return SYSTEM_PYTHON
    directory = _directory(site, "python", release, request)
    if not is_complete(directory):
        progress(f"Installing Python {version}.")
        options = ["--no-bin", "--no-cache", f"--install-dir={directory}"]
        with _installing(site, directory):
            run(
                [uv, "python", "install", *options, request],
                user=site.name,
                environment=environment,
                advice=f"The project uses Python {version}, which uv must download. Allow the "
                "download, or pass the URL of a mirror with --env UV_PYTHON_INSTALL_MIRROR. To "
                "use this machine's own Python instead, put "
                f"{SYSTEM_PYTHON.resolve().name.removeprefix('python')} in .python-version.",
            )
            # The download has no bytecode, and the site will be unable to write any.
            python = _interpreter_in(directory)
            try_run([python, "-m", "compileall", "-qq", python.parents[1] / "lib"], user=site.name)
    return _interpreter_in(directory)


def _is_system_python_suitable(site: Site, uv: Path, request: str) -> bool:
    options = ["--no-config", "--no-cache", "--no-project", "--system", "--no-managed-python"]
    result = try_run(
        [uv, "python", "find", *options, request],
        user=site.name,
        environment={"PATH": str(SYSTEM_PYTHON.parent)},
    )
    return not result.returncode and SYSTEM_PYTHON.samefile(result.stdout.strip())


def _interpreter_in(directory: Path) -> Path:
    return next(directory.glob("cpython-3.*.*/bin/python3"))


def prune(site: Site, names_in_use: Collection[str]) -> None:
    """Delete all tools except those in the given directories."""
    for kind in ("uv", "python", "caddy", "venv"):
        for directory in list(site.toolchain.glob(f"{kind}-????????????")):
            if directory.name not in names_in_use:
                _delete(directory)


def _delete(directory: Path) -> None:
    durable.remove(directory.with_suffix(RECORD_SUFFIX))
    if directory.exists():
        shutil.rmtree(directory)
