"""Source distributions from PyPI, which contain the tests that installed packages omit.

pip fetches them into a cache outside the repository when they are missing.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from packaging.specifiers import SpecifierSet
from packaging.version import Version

from tests import ROOT

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "raftdjango"


def sources(name: str, versions: str) -> Path:
    """Return the directory of an extracted distribution, preferring the newest cached match."""
    prefix = f"{name.lower()}-"
    wanted = SpecifierSet(versions)
    cached = {
        Version(directory.name.removeprefix(prefix)): directory
        for directory in _directories(prefix)
    }
    if matching := [version for version in cached if version in wanted]:
        return cached[max(matching)]
    return _fetch(name, versions)


def installed(directory: Path, needs: Sequence[str] = ()) -> Path:
    """Install a package from its source directory, and return the installation directory.

    Some packages must be installed because they read their own metadata. `needs` must name all
    dependencies, because pip does not resolve them here.
    """
    target = CACHE / "installed" / directory.name
    if not target.exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
            # pip builds inside the source directory, and another process may be installing from the
            # same directory.
            copy = shutil.copytree(directory, f"{temporary}/sources")
            made = Path(temporary, "made")
            _pip("install", "--no-deps", "--target", str(made), copy, *needs)
            _publish(made, target)
    return target


def libraries(requirements: Path) -> Path:
    """Install a requirements file for this Python, and return the installation directory."""
    digest = hashlib.sha256(requirements.read_bytes()).hexdigest()[:12]
    target = CACHE / "installed" / f"{requirements.stem}-{digest}-{sys.implementation.cache_tag}"
    if not target.exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
            made = Path(temporary, "made")
            _pip("install", "--target", str(made), "--requirement", str(requirements))
            _publish(made, target)
    return target


def extract(archive: Path, directory: Path) -> None:
    """Unpack with `tar`, because `tarfile` is unsafe before Python 3.11.4.

    Debian 12 has an older version of Python.
    """
    subprocess.run(["tar", "--no-same-owner", "-xf", archive, "-C", directory], check=True)


def _directories(prefix: str) -> list[Path]:
    return [directory for directory in CACHE.glob(f"{prefix}[0-9]*") if directory.is_dir()]


def _fetch(name: str, versions: str) -> Path:
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
        only_sources = ["--no-deps", "--no-binary", name]
        _pip("download", *only_sources, "--dest", temporary, f"{name}{versions}")
        (archive,) = Path(temporary).glob("*.tar.gz")
        extract(archive, Path(temporary))
        extracted = Path(temporary) / archive.name.removesuffix(".tar.gz")
        directory = CACHE / f"{name.lower()}-{extracted.name.rpartition('-')[2]}"
        _publish(extracted, directory)
    return directory


def _publish(complete: Path, target: Path) -> None:
    """Move a directory into the cache, unless another process has already done so."""
    target.parent.mkdir(exist_ok=True)
    try:
        complete.rename(target)
    except OSError:
        if not target.exists():
            raise


def _pip(command: str, *arguments: str) -> None:
    """Run pip with this Python, and show its output only if it fails."""
    constraint = f"--build-constraint={ROOT / 'constraints.txt'}"
    called = [sys.executable, "-m", "pip", command, "--quiet", constraint, *arguments]
    done = subprocess.run(called, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(called)} failed:\n{done.stdout}{done.stderr}")
