"""Pack the project's files into an archive, with a digest that depends only on their contents.

Git decides which files belong to the project, so that a development database, a `.env` file or a
virtual environment is never uploaded by accident. The contents come from the working tree, because
the running command has read its settings from there too.
"""

from __future__ import annotations

import hashlib
import os
import stat
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

NAMES_SHOWN_MAX = 10
LFS_POINTER_PREFIX = b"version https://git-lfs.github.com/spec/v1\n"


@dataclass(frozen=True)
class Checkout:
    """The Git repository that contains the project."""

    root: Path
    project_directory: Path
    """The directory of manage.py."""

    def git(self, *arguments: str) -> str:
        """Run Git in the root of the repository, and return its output."""
        return _run_git(self.root, *arguments)

    def ignored(self, paths: Iterable[Path]) -> set[Path]:
        """Return the paths that match one of Git's ignore patterns. They need not exist."""
        # The exit status is 1 if no path matches.
        result = subprocess.run(
            ["git", "check-ignore", "--no-index", "--stdin", "-z"],  # noqa: S607
            cwd=self.root,
            input=b"\0".join(map(bytes, paths)),
            capture_output=True,
            check=False,
        )
        return {Path(name) for name in os.fsdecode(result.stdout).split("\0") if name}

    def describe(self) -> str:
        """Return the commit that is checked out, for display."""
        commit = self.git("log", "--max-count=1", "--format=%h", "--ignore-missing", "HEAD").strip()
        if not commit:
            return "uncommitted files"
        suffix = " with uncommitted changes" if self.uncommitted_files() else ""
        return f"commit {commit}{suffix}"

    def uncommitted_files(self) -> list[str]:
        """Return the tracked files that differ from the commit that is checked out."""
        entries = self.git("status", "--porcelain", "-z", "--no-renames", "--untracked-files=no")
        return [entry[len("XY ") :] for entry in entries.split("\0") if entry]


def _run_git(directory: Path, *arguments: str) -> str:
    try:
        result = subprocess.run(["git", *arguments], cwd=directory, capture_output=True, check=True)  # noqa: S603, S607
    except FileNotFoundError:
        raise OperationAborted(
            "Git is needed to find the project's files, but it is not installed. Install it."
        ) from None
    except subprocess.CalledProcessError as error:
        raise OperationAborted(
            f"Git cannot list the files in {directory}: {os.fsdecode(error.stderr).strip()}\n"
            "A deploy uploads the files that Git tracks. If the project is not in a repository "
            "yet, run 'git init' and 'git add'."
        ) from None
    return os.fsdecode(result.stdout)


def find_checkout() -> Checkout:
    """Return the repository that contains the running project."""
    script = Path(sys.argv[0]).resolve()
    directory = script.parent if script.name == "manage.py" else Path.cwd().resolve()
    if not (directory / "manage.py").is_file():
        raise OperationAborted(
            f"There is no manage.py in {directory}. Run this command in the directory that "
            "contains manage.py."
        )
    root = _run_git(directory, "rev-parse", "--show-toplevel").removesuffix("\n")
    return Checkout(Path(root).resolve(), directory)


def list_files(checkout: Checkout, *, include: Sequence[str]) -> list[Path]:
    """Return the paths of the files to upload, in a stable order."""
    included = {path for name in include for path in _included_files(checkout, name)}
    _reject_untracked_files(checkout, included)
    tracked = _tracked_files(checkout)
    return sorted(path for path in tracked | included if path.is_symlink() or path.is_file())


def _reject_untracked_files(checkout: Checkout, included: set[Path]) -> None:
    # A new migration that was left out would break the site in a way that no health check notices.
    untracked = _listed_by_git(checkout, "--others", "--exclude-standard") - included
    if untracked:
        names = sorted(str(path.relative_to(checkout.root)) for path in untracked)
        more = " and others" if len(names) > NAMES_SHOWN_MAX else ""
        raise OperationAborted(
            f"Git neither tracks nor ignores these files: {', '.join(names[:NAMES_SHOWN_MAX])}"
            f"{more}. Run 'git add' for the files to deploy, and list the rest in .gitignore."
        )


def _tracked_files(checkout: Checkout) -> set[Path]:
    tracked = _listed_by_git(checkout, "--cached", "--recurse-submodules")
    # Git lists the files of a submodule that is checked out, and otherwise its directory.
    if submodules := sorted(path for path in tracked if path.is_dir() and not path.is_symlink()):
        raise OperationAborted(
            f"The submodule {submodules[0].relative_to(checkout.root)} is not checked out, so its "
            "files cannot be deployed. Run 'git submodule update --init --recursive'."
        )
    return tracked


def _listed_by_git(checkout: Checkout, *options: str) -> set[Path]:
    names = checkout.git("ls-files", "-z", *options).split("\0")
    return {checkout.root / name for name in names if name}


def _normalize(path: Path) -> Path:
    return Path(os.path.normpath(path))


def _included_files(checkout: Checkout, name: str) -> Iterator[Path]:
    path = _normalize(checkout.project_directory / name)
    if not path.exists() or not path.is_relative_to(checkout.root):
        raise OperationAborted(
            f"DEPLOY['INCLUDE'] names {name}, which does not exist in the repository's directory. "
            "Build it before you deploy, or remove it from the setting."
        )
    yield path
    if not path.is_symlink():
        yield from path.rglob("*")


def write_archive(checkout: Checkout, paths: Sequence[Path], archive_path: Path) -> str:
    """Write the files to a compressed tar archive, and return the digest of their contents."""
    digest = hashlib.sha256()
    tracked = _tracked_files(checkout)
    with tarfile.open(archive_path, "w:gz", compresslevel=6) as archive:
        for path in paths:
            entry = tarfile.TarInfo(path.relative_to(checkout.root).as_posix())
            content_digest = ""
            if path.is_symlink():
                entry.type = tarfile.SYMTYPE
                entry.linkname = str(path.readlink())
                archive.addfile(entry)
            else:
                entry.mode = _mode(path, checkout.root, is_tracked=path in tracked)
                content_digest = _add_file(archive, entry, path)
            digest.update(ascii((entry.name, entry.mode, entry.linkname, content_digest)).encode())
    return digest.hexdigest()


def check_files(checkout: Checkout, paths: Sequence[Path], warn: Callable[[str], None]) -> None:
    """Warn about links that leave the archive. Raise `OperationAborted` for a Git LFS pointer."""
    pointers = []
    for path in paths:
        if path.is_symlink():
            _check_link(path, checkout.root, warn)
        elif _is_lfs_pointer(path):
            pointers.append(path.relative_to(checkout.root))
    if pointers:
        raise OperationAborted(
            f"{pointers[0]} is a Git LFS pointer, and its contents have not been downloaded. "
            "Install Git LFS, and run this in the file's repository: git lfs install --local "
            "&& git lfs pull"
        )


def _is_lfs_pointer(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(LFS_POINTER_PREFIX)) == LFS_POINTER_PREFIX


def _check_link(path: Path, root: Path, warn: Callable[[str], None]) -> None:
    name = path.relative_to(root)
    target = path.readlink()
    # A link that leaves the repository and returns to it depends on the directory's name.
    leaves_root = target.is_absolute() or _normalize(name.parent / target).is_relative_to("..")
    if leaves_root or not Path(os.path.realpath(path)).is_relative_to(root):
        warn(
            f"{name} is a symbolic link to {target}, which leads outside the release and is not "
            "uploaded. Unless that path exists on the machines, replace the link with a copy, or "
            "with a relative link inside the repository."
        )


def _mode(path: Path, root: Path, *, is_tracked: bool) -> int:
    # Use the two modes that Git knows, so that the umask of a clone makes no difference. Other
    # files may hold secrets, and are readable by everyone only if they are so on this computer.
    mode = 0o755 if path.stat().st_mode & stat.S_IXUSR else 0o644
    return mode if is_tracked or _is_public(path, root) else mode & ~stat.S_IRWXO


def _is_public(path: Path, root: Path) -> bool:
    """Return whether every user who can enter the repository can read the file."""
    directories = [root / parent for parent in path.relative_to(root).parents[:-1]]
    is_reachable = all(directory.stat().st_mode & stat.S_IXOTH for directory in directories)
    return is_reachable and bool(path.stat().st_mode & stat.S_IROTH)


def _add_file(archive: tarfile.TarFile, entry: tarfile.TarInfo, path: Path) -> str:
    with path.open("rb") as file:
        content_digest = hashlib.file_digest(file, "sha256").hexdigest()
        entry.size = file.tell()
        file.seek(0)
        archive.addfile(entry, file)
    return content_digest
