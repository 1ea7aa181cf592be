"""Download everything that the hosts need, because they cannot reach the internet themselves.

The Debian tree, the apt repository and the wheelhouse are cached. The name of each cached directory
includes a hash of its inputs, so changing a list of packages builds a new directory.
"""

from __future__ import annotations

import fcntl
import hashlib
import platform
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from raftdjango.hosting.deploy.dependencies import UV_VERSION
from raftdjango.init.requirements.wheels import BEAT_RELEASE
from tests import ROOT
from tests.support import python_mirror, sources
from tests.support.harness import releases
from tests.support.needs import find
from tests.system.hosts import network


class Debian(NamedTuple):
    codename: str
    python_version: str


DEBIAN_12 = Debian("bookworm", "3.11")
DEBIAN_13 = Debian("trixie", "3.13")
CACHE = sources.CACHE / "hosts"
NEWER_PYTHON_VERSION = python_mirror.VERSION
NEWER_PACKAGES = [
    "django~=6.1.0",
    "django-allauth",
    "django-environ",
    "django-storages[s3]",
    "psycopg[binary]",
]
"""The packages for the newer Python, in addition to the packages for the hosts' own Python."""
OTHER_PLATFORMS_PACKAGES = ["colorama", "typing-extensions", "tzdata"]
"""`uv lock` also resolves the dependencies for Windows and for other versions of Python."""
GLIBC_MINOR_VERSION = 36
"""The version in Debian 12. Wheels for this version also work on Debian 13."""
INSTALLED_PACKAGES = [
    "dbus",
    "iproute2",
    "libpam-systemd",
    "openssh-server",
    "procps",
    "sudo",
    "systemd",
    "systemd-sysv",
]
"""The packages that an empty host adds to a minimal Debian. Python is deliberately missing."""
AVAILABLE_PACKAGES = [
    "ca-certificates",
    "caddy",
    "cron",
    "curl",
    "python3",
    "python3-venv",
    "sqlite3",
]
"""The packages that `apt-get install` can install on a host."""

APT_REPOSITORY = "/mnt/apt"
WHEELHOUSE = "/mnt/wheels"
"""Where `boot.sh` mounts the cached packages on a host."""
MIRROR_PORT = 8900
MIRROR_URL = f"http://{network.ADDRESS}:{MIRROR_PORT}"
"""The wheelhouse's URL. A lock file records it, so it must work on the laptops and the hosts."""
UV_CONFIG = f'python-downloads-json-url = "{MIRROR_URL}/python.json"\n'


def download(release: Debian) -> None:
    """Fill the cache. Call this function outside the sandbox, which has no internet access."""
    with ThreadPoolExecutor() as pool:
        for future in [pool.submit(debian, release), pool.submit(wheelhouse, release)]:
            future.result()


def debian(release: Debian) -> Path:
    """Return a directory with the hosts' root file system in `tree`, and their packages in `apt`."""
    inputs = [
        release.codename,
        "installed:",
        *INSTALLED_PACKAGES,
        "available:",
        *AVAILABLE_PACKAGES,
    ]
    return cached("debian", inputs, lambda directory: _build_debian(directory, release))


def wheelhouse(release: Debian) -> Path:
    """Return a directory with the wheels and the Python that hosts and laptops can install."""
    python = release.python_version
    inputs = [python, *_requirements(), NEWER_PYTHON_VERSION, *NEWER_PACKAGES, MIRROR_URL]
    return cached("wheels", inputs, lambda directory: _build_wheelhouse(directory, python))


def build_wheel(directory: Path, root: Path = ROOT) -> Path:
    """Build raftdjango's wheel from the sources in `root`, and return its path in `directory`."""
    # Build from a copy, because concurrent builds would share the working tree's `build` directory.
    source = directory / "source"
    for name in ("raftcore", "raftdjango", "docs"):
        ignore = shutil.ignore_patterns("__pycache__", "_build")
        shutil.copytree(root / name, source / name, ignore=ignore)
    for name in ("CHANGELOG.md", "LICENSE", "README.md", "pyproject.toml", "setup.py"):
        shutil.copy(root / name, source)
    options = ["--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir"]
    _run(sys.executable, "-m", "pip", "wheel", *options, "--wheel-dir", directory, source)
    shutil.rmtree(source)
    (wheel,) = directory.glob("raftdjango-*.whl")
    return wheel


def build_earlier_wheel(release: str, directory: Path) -> Path:
    """Unpack a release's sources into a new directory, and build its wheel there."""
    directory.mkdir()
    releases.unpack(release, directory)
    return build_wheel(directory, directory)


def cached(name: str, inputs: list[str], build: Callable[[Path], None]) -> Path:
    digest = hashlib.sha256("\n".join(inputs).encode()).hexdigest()[:12]
    directory = CACHE / f"{name}-{digest}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            sys.stderr.write(f"Downloading {directory}. Later runs will reuse it.\n")
            partial = CACHE / f"{name}.partial"
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            build(partial)
            partial.rename(directory)
    return directory


def _build_debian(directory: Path, release: Debian) -> None:
    tree = directory / "tree"
    # The namespaces ensure that an interrupted mmdebstrap leaves no mounts or processes behind.
    isolated = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    options = ["--variant=minbase", f"--include={','.join(INSTALLED_PACKAGES)}"]
    _run(*isolated, find("mmdebstrap"), *options, release.codename, tree)
    _build_apt_repository(tree, directory / "apt")
    for pattern in (
        "etc/ssh/ssh_host_*",
        "etc/systemd/system/timers.target.wants/*",
        "var/cache/apt/*.bin",
        "var/lib/apt/lists/*_*",
        "var/lib/dbus/machine-id",
    ):
        for path in tree.glob(pattern):
            path.unlink()
    _run("chroot", tree, "systemctl", "enable", "systemd-networkd")
    _run("chroot", tree, "useradd", "--create-home", "--shell=/bin/bash", "admin")


def _build_apt_repository(tree: Path, repository: Path) -> None:
    """Download the available packages from the mirror that mmdebstrap has configured in `tree`."""
    (repository / "partial").mkdir(parents=True)
    apt_get = [
        "apt-get",
        f"--option=Dir={tree}",
        f"--option=Dir::State::status={tree}/var/lib/dpkg/status",
        f"--option=Dir::Cache::archives={repository}",
        "--option=APT::Sandbox::User=root",
    ]
    _run(*apt_get, "update", "--error-on=any")
    options = ["--yes", "--download-only", "--no-install-recommends"]
    _run(*apt_get, "install", *options, *AVAILABLE_PACKAGES)
    records = []
    for path in sorted(repository.glob("*.deb")):
        # apt would decode the "%3a" in a file name that contains an epoch.
        package = path.rename(path.with_name(path.name.replace("%", "_")))
        content = package.read_bytes()
        records.append(
            f"{_run('dpkg-deb', '--field', package)}"
            f"Filename: ./{package.name}\n"
            f"Size: {len(content)}\n"
            f"SHA256: {hashlib.sha256(content).hexdigest()}\n"
        )
    (repository / "Packages").write_text("\n".join(records))


def _requirements() -> list[str]:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    requirements = ["gunicorn", "pip", "pyyaml", "uvicorn", "websockets", "whitenoise"]
    requirements += [f"uv=={UV_VERSION}", f"django-celery-beat=={BEAT_RELEASE}"]
    requirements += OTHER_PLATFORMS_PACKAGES
    requirements += pyproject["build-system"]["requires"]
    requirements += pyproject["project"]["dependencies"]
    for extra, packages in pyproject["project"]["optional-dependencies"].items():
        if extra == "celery":
            requirements += [name for name in packages if not name.startswith("raftdjango")]
    return requirements


def _build_wheelhouse(directory: Path, python_version: str) -> None:
    download_wheels(directory, python_version, _requirements())
    # django-celery-beat excludes the newer Django, and its wheels work with any Python.
    requirements = [name for name in _requirements() if not name.startswith("django-celery-beat")]
    download_wheels(directory, NEWER_PYTHON_VERSION, [*requirements, *NEWER_PACKAGES])
    python_mirror.create(directory, MIRROR_URL)


def download_wheels(directory: Path, python_version: str, requirements: list[str]) -> None:
    """Download wheels for the hosts' Python and C library, which can differ from this machine's."""
    tags = [f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR_VERSION, 16, -1)]
    options = [f"--platform={tag}_{platform.machine()}" for tag in [*tags, "manylinux2014"]]
    options += [f"--python-version={python_version}", "--only-binary=:all:", f"--dest={directory}"]
    _run(sys.executable, "-m", "pip", "download", *options, *requirements)


def _run(*command: str | Path) -> str:
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result.stdout
