"""Inspect the running Python environment, and install packages into it."""

import importlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdjango.init.requirements.plan import RequirementsError
from raftdjango.ops.packages.uv_projects import find_uv
from raftdjango.utils.files import unsynced

NOT_PINNED = {"pip", "setuptools", "wheel", "uv", "raftdjango", "uvloop", "pywin32", "appnope"}
"""Installers, raftdjango itself, and dependencies that exist only for some operating systems."""


def is_virtual() -> bool:
    return sys.prefix != sys.base_prefix or Path(sys.prefix, "conda-meta").is_dir()


def installed_version(name: str) -> str | None:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


def django_version() -> str:
    return metadata.version("django")


def dependencies(name: str, extras: Iterable[str] = ()) -> list[Requirement]:
    """Return what an installed package requires on this computer, without markers."""
    found = []
    for text in metadata.requires(name) or []:
        requirement = Requirement(text)
        marker = requirement.marker
        if marker is None or any(marker.evaluate({"extra": extra}) for extra in ["", *extras]):
            requirement.marker = None
            found.append(requirement)
    return found


def is_installed(requirement: Requirement) -> bool:
    """Return whether a suitable version is installed, along with the packages of its extras."""
    version = installed_version(requirement.name)
    if version is None or not requirement.specifier.contains(version, prereleases=True):
        return False
    return all(
        installed_version(dependency.name)
        for dependency in dependencies(requirement.name, requirement.extras)
    )


def freeze(directory: Path) -> list[str]:
    """Return the lines of a requirements file in `directory` that pins the installed packages."""
    names = {canonicalize_name(package.name) for package in metadata.distributions()}
    return [_pin(metadata.distribution(name), directory) for name in sorted(names - NOT_PINNED)]


def _pin(package: metadata.Distribution, directory: Path) -> str:
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    # conda's packages record the directory in which they were built.
    if not origin or "conda" in str(package.read_text("INSTALLER")):
        return f"{package.name}=={package.version}"
    url = origin["url"]
    if url.startswith("file:"):
        path = Path(url2pathname(urlsplit(url).path))
        if path.is_relative_to(directory):
            return f"./{path.relative_to(directory).as_posix()}"
        return f"# {package.name} was installed from outside the project. Add it if you need it."
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if subdirectory := origin.get("subdirectory"):
        url += f"#subdirectory={subdirectory}"
    return f"{package.name} @ {url}"


def install(arguments: list[str], directory: Path) -> None:
    """Run `pip install`, or uv's equivalent in an environment that has no pip."""
    if find_spec("pip"):
        command = [sys.executable, "-m", "pip", "install", "--no-input"]
    elif uv := find_uv():
        command = [uv, "pip", "install", "--python", sys.executable]
    else:
        raise RequirementsError(
            "Packages cannot be installed, because neither pip nor uv is available. Run "
            "'python -m ensurepip', and then run this command again."
        )
    run([*command, *arguments], directory)


@contextmanager
def keeping_django(constraints: Iterable[str] = ()) -> Iterator[list[str]]:
    """Yield the options that make an installer fail rather than change the version of Django."""
    # A lock file may have other versions of Django for other versions of Python.
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    lines = [f"django=={django_version()}; python_version == '{python}'", *constraints]
    with tempfile.TemporaryDirectory() as temporary:
        path = Path(temporary, "constraints.txt")
        unsynced.write(path, "\n".join(lines).encode())
        yield ["-c", str(path)]


def run(command: list[str], directory: Path) -> str:
    """Run pip, uv or Poetry, and return its standard output."""
    # uv and Poetry would use an environment of their own if ours has not been activated.
    location = dict.fromkeys(["UV_PROJECT_ENVIRONMENT", "VIRTUAL_ENV"], sys.prefix)
    result = subprocess.run(  # noqa: S603
        command,
        cwd=directory,
        env={**os.environ, **location} if is_virtual() else None,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    importlib.invalidate_caches()
    if result.returncode:
        # pip explains a conflict on standard output, after its progress messages.
        conflict = re.findall(r"The conflict is caused by:.*", result.stdout, re.DOTALL)
        output = "\n".join([result.stderr, *conflict]).strip()
        raise RequirementsError(
            f"This command failed: {shlex.join(command)}\n\n{output}\n\n"
            "Fix the problem, and then run 'raftdjango init' again."
        )
    return result.stdout
