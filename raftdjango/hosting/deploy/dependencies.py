"""Decide which Python and which packages the machines install.

The machines should run what the developer has tested. The project's files take precedence, and the
environment that runs this command supplies the versions that those files leave open.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from packaging.specifiers import SpecifierSet

from raftdjango.hosting.deploy import tested_versions
from raftdjango.hosting.deploy.remote import poetry_lock
from raftdjango.hosting.deploy.remote.shared_packages import ARCHIVE_SUFFIXES
from raftdjango.hosting.deploy.remote.system import quote_output
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.packages.pins import read_pin
from raftdjango.ops.packages.requirements_files import read_with_includes
from raftdjango.ops.packages.uv_projects import (
    LOCK_FILE,
    POETRY_NOT_FOUND,
    UV_NOT_FOUND,
    find_uv,
    is_installed_package,
    is_project,
    read_toml,
    sync_options,
)
from raftdjango.ops.user_files import read_text
from raftdjango.settings import minimums

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.remote.toolchain import Dependencies
    from raftdjango.hosting.deploy.source import Checkout

UV_VERSION = "0.14.0"
"""Each version of uv downloads fixed builds of Python, so all machines get the same SQLite."""
PYTHON_MINOR_MIN = 11
PYTHON_VERSION = re.compile(r"^\s*(?:c?python[-@]?)?3\.(\d+)", re.MULTILINE)
INDEX_OPTION = re.compile(r"-[if]|--((extra-)?index-url|no-index|find-links|trusted-host)")
PIP_ONLY_SYNTAX = re.compile(
    r"(-e|--editable)[\s=]*(\S+\s*@\s*)?git[+:]"
    r"|[^#]*\b(hg|svn|bzr)\+\w+://"
    r"|--pre\b|--prefer-binary"
    r"|(-e|--editable|[^-#])[^#]*\s--(?!hash)\w"
)
"""Matches the lines that uv rejects or ignores. The last case is an option for a single package."""
UNREAD_FILE = re.compile(r"-c|--constraint|(-r|--requirement).*://")
"""Matches the options whose files `read_with_includes()` omits."""


def read(
    checkout: Checkout, config: Config, paths: Sequence[Path], warn: Callable[[str], None]
) -> Dependencies:
    """Return the dependencies of a project, given the paths of the files that will be uploaded."""
    path = _find_package_list(checkout, config.requirements, paths, warn)
    dependencies: Dependencies = {
        "file": os.path.relpath(path, checkout.project_directory),
        "python": _python_version(checkout, warn),
        "requires_python": "",
        "uv": f"uv=={UV_VERSION}",
        "sync_options": [],
        "index_options": [],
        "needs_pip": False,
        "tested_versions": {},
        "sources_digest": "",
        "files_digest": _digest(path),
    }
    if path.name == LOCK_FILE:
        options: object = _add_uv_project(dependencies, checkout, path)
    elif path.name == poetry_lock.FILE_NAME:
        options = _add_poetry_project(dependencies, checkout, path)
    else:
        options = _add_requirements(dependencies, path, warn)
    _check_asgi_server(config, path)
    # With `--find-links`, a wheel in the repository can change without getting a new version.
    archives = [_digest(path) for path in paths if path.name.endswith(ARCHIVE_SUFFIXES)]
    sources = ascii([options, archives, sorted(config.packages)])
    dependencies["sources_digest"] = hashlib.sha256(sources.encode()).hexdigest()
    return dependencies


def _check_asgi_server(config: Config, path: Path) -> None:
    """Reject a pin before connecting. The machines also check the version that they install."""
    if config.web or not getattr(django_settings, "ASGI_APPLICATION", None):
        return
    pin = read_pin(path, "uvicorn")
    if minimums.is_broken("uvicorn", pin):
        raise OperationAborted(
            f"Nothing was changed, because the requirements in {path.name} need an update. "
            f"{minimums.explain('uvicorn', pin)}"
        )


def _digest(path: Path) -> str:
    if not path.is_file():
        return ""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _directories_up_to(root: Path, checkout: Checkout) -> list[Path]:
    """Return the directory of manage.py and its parents, as far as they are within `root`."""
    start = checkout.project_directory
    return [directory for directory in (start, *start.parents) if directory.is_relative_to(root)]


def _find_package_list(
    checkout: Checkout, setting: str, paths: Sequence[Path], warn: Callable[[str], None]
) -> Path:
    name = setting or "requirements.txt"
    candidates = [Path(os.path.normpath(checkout.project_directory / name))]
    if not setting:
        # requirements.txt comes first, so that a new lock file does not change what is installed.
        candidates += _lock_paths(checkout)
    found = [path for path in candidates if path in paths]
    if not found:
        raise OperationAborted(
            f"The file {name} does not exist or is not tracked by Git. List the project's Python "
            "packages in that file, including raftdjango and gunicorn, or set "
            "DEPLOY['REQUIREMENTS'] to the path of another requirements file or a lock file."
        )
    if len(found) > 1 and found[0] == candidates[0]:
        lock = os.path.relpath(found[1], checkout.project_directory)
        warn(
            f"The deploy installs {name} and ignores {lock}. Set DEPLOY['REQUIREMENTS'] to the "
            "file that you keep up to date."
        )
    return found[0]


def _lock_paths(checkout: Checkout) -> list[Path]:
    directories = _directories_up_to(checkout.root, checkout)
    return [path / name for name in (LOCK_FILE, poetry_lock.FILE_NAME) for path in directories]


def _python_version(checkout: Checkout, warn: Callable[[str], None]) -> str:
    running = f"{sys.version_info.major}.{sys.version_info.minor}"
    paths = [path / ".python-version" for path in _directories_up_to(checkout.root, checkout)]
    path = next(filter(Path.is_file, paths), None)
    match = PYTHON_VERSION.search(read_text(path)) if path else None
    # The file may be outdated, or name one of pyenv's virtual environments.
    if not match or int(match[1]) < PYTHON_MINOR_MIN:
        return running
    version = f"3.{match[1]}"
    if version != running:
        warn(
            f"You are using Python {running}, but the machines will run Python {version}, as "
            f"specified in {path}."
        )
    return version


def _add_requirements(
    dependencies: Dependencies, path: Path, warn: Callable[[str], None]
) -> list[str]:
    """Fill in the keys for a requirements file, and return the installer's options in the file."""
    files = read_with_includes(path)
    lines = [(line.content + line.ending).strip() for file in files for line in file.lines]
    options = [line for line in lines if line.startswith("-")]
    if unsupported := next(filter(PIP_ONLY_SYNTAX.match, lines), None):
        dependencies["needs_pip"] = True
        without_credentials = re.sub(r"//[^/\s]*@", "//", unsupported)
        warn(
            f"uv does not support this line in your requirements: {without_credentials}\n"
            "Until you change the line, the deploy uses pip, which is slower and installs the "
            "newest version of each package that you have not pinned."
        )
    digests = "".join(_digest(file.path) for file in files)
    dependencies["files_digest"] = "" if any(map(UNREAD_FILE.match, options)) else digests
    dependencies["tested_versions"] = tested_versions.find(files)
    dependencies["index_options"] = list(filter(INDEX_OPTION.match, options))
    return options


def _add_uv_project(dependencies: Dependencies, checkout: Checkout, lock: Path) -> dict[str, Any]:
    """Fill in the keys for a lock file, and return the project's settings for uv."""
    _check_is_current(lock)
    # In a workspace, the site is the member that contains manage.py.
    project = next(filter(is_project, _directories_up_to(lock.parent, checkout)), lock.parent)
    dependencies["sync_options"] = [
        f"--project={os.path.relpath(project, checkout.project_directory)}",
        *sync_options(read_toml(project / "pyproject.toml"), poetry_lock.PRODUCTION_NAMES),
    ]
    dependencies["requires_python"] = read_toml(lock).get("requires-python", "")
    pyproject = read_toml(lock.with_name("pyproject.toml"))
    settings: dict[str, Any] = pyproject.get("tool", {}).get("uv", {})
    if lock.with_name("uv.toml").exists():
        settings |= read_toml(lock.with_name("uv.toml"))
    required_version = re.sub(r"^(?=\d)", "==", settings.get("required-version", ""))
    if UV_VERSION not in SpecifierSet(required_version):
        dependencies["uv"] = f"uv{required_version}"
    return settings


def _check_is_current(lock: Path) -> None:
    # The machines cannot check this, because the result depends on the developer's settings for uv.
    uv = find_uv()
    if not uv:
        raise OperationAborted(UV_NOT_FOUND)
    result = _run([uv, "lock", "--check"], lock.parent)
    if result.returncode:
        raise OperationAborted(
            f"uv could not confirm that {lock} is up to date:\n{quote_output(result.stderr)}\n"
            "Run 'uv sync', test your project, and deploy again."
        )


def _add_poetry_project(dependencies: Dependencies, checkout: Checkout, path: Path) -> list[str]:
    """Fill in the keys for Poetry's lock file, and return uv's options for installing it."""
    lock = read_toml(path)
    if not poetry_lock.is_supported(lock):
        raise OperationAborted(
            f"{path} is in the format of Poetry 1, which the deploy cannot read. Run 'poetry lock' "
            "with Poetry 2 or newer, and deploy again."
        )
    _check_poetry_lock_is_current(path)
    # Searching every index is safe, because uv verifies each download against its locked hash.
    options = ["--no-deps", "--index-strategy=unsafe-first-match"]
    for name, url in poetry_lock.indexes(lock).items():
        options.append(f"--index={name}={url}")
        dependencies["index_options"].append(f"--extra-index-url {url}")
    if is_installed_package(read_toml(path.with_name("pyproject.toml"))):
        options.append(f"--editable={os.path.relpath(path.parent, checkout.project_directory)}")
    dependencies["sync_options"] = options
    return options


def _check_poetry_lock_is_current(lock: Path) -> None:
    poetry = shutil.which("poetry")
    if not poetry:
        raise OperationAborted(POETRY_NOT_FOUND)
    result = _run([poetry, "check", "--lock"], lock.parent)
    if result.returncode:
        # Poetry follows the errors with a long list of deprecated keys.
        errors = result.stderr.partition("\nWarning: ")[0]
        raise OperationAborted(
            f"Poetry could not confirm that {lock} is up to date:\n{quote_output(errors)}\n"
            "Fix the problem, test your project, and deploy again."
        )


def _run(command: list[str], directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # noqa: S603
        command,
        cwd=directory,
        env={name: value for name, value in os.environ.items() if name != "UV_FROZEN"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
