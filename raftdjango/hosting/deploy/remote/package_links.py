"""Fill a new virtual environment with hard links to the packages of an earlier release.

uv then installs and removes only the packages that differ. The linked files belong to root, so the
site's user, who runs uv, can delete the new links but cannot alter the earlier release. Deleting
either release does not affect the other.
"""

from __future__ import annotations

import csv
import os
import pwd
from collections import Counter
from pathlib import Path


def link(source: Path, destination: Path, user: str) -> None:
    """Create `destination` with the reusable packages of `source`, and give it to the user."""
    account = pwd.getpwnam(user)
    files = _reusable_files(source)
    # Until the links are complete, the user must be unable to redirect them with a symbolic link.
    os.chown(destination.parent, 0, -1)
    destination.parent.chmod(0o755)
    destination.mkdir()
    # Walk the tree instead of using the recorded paths, which could lead out of the environment.
    for directory, _, names in os.walk(source):
        if reusable := [name for name in names if _origin(directory, name) in files]:
            target = f"{destination}{directory.removeprefix(str(source))}"
            Path(target).mkdir(parents=True, exist_ok=True)
            for name in reusable:
                _link_file(f"{directory}/{name}", f"{target}/{name}")
    for directory, _, _ in os.walk(destination, topdown=False):
        os.chown(directory, account.pw_uid, account.pw_gid)
    os.chown(destination.parent, account.pw_uid, -1)


def _link_file(source: str, target: str) -> None:
    os.link(source, target, follow_symlinks=False)
    # `collectstatic` skips a file that is older than the copy in a shared STATIC_ROOT or a bucket,
    # even if their contents differ. A module must keep its time, which its bytecode records.
    if not target.endswith((".py", ".pyc")):
        os.utime(target, follow_symlinks=False)


def _origin(directory: str, name: str) -> str:
    """Return the path of a file or, if it is bytecode, the path of its source."""
    if directory.endswith("/__pycache__"):
        return f"{directory.removesuffix('__pycache__')}{name.rsplit('.', 2)[0]}.py"
    return f"{directory}/{name}"


def _reusable_files(environment: Path) -> set[str]:
    records = environment.glob("lib/*/site-packages/*.dist-info/RECORD")
    files_by_package = {record.parent: _read_record(record) for record in records}
    counts = Counter(file for files in files_by_package.values() for file in files)
    reusable = set()
    for package, files in files_by_package.items():
        # A package from a path or URL can change without getting a new version.
        is_from_index = not (package / "direct_url.json").exists()
        # If two packages have a file in common, uninstalling either would break the other.
        if is_from_index and all(counts[file] == 1 for file in files):
            reusable |= files
    return reusable


def _read_record(path: Path) -> set[str]:
    directory = path.parents[1]
    with path.open(encoding="utf-8", newline="") as file:
        return {os.path.normpath(f"{directory}/{row[0]}") for row in csv.reader(file) if row}
