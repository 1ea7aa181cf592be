"""Where this computer keeps a site's secrets and backups unless the operator names a location.

The directory is outside the project, so its files are not committed, deployed, copied into an image
or deleted with the checkout.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.environment import site_label
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console


def site_directory(config: Config) -> Path:
    """Return the directory for a site, without creating it."""
    data_home = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not data_home.is_absolute():
        data_home = Path.home() / ".local/share"
    return data_home / "raftdjango" / site_label(config)


def create_site_directory(config: Config) -> Path:
    """Create the private directory for a site unless it exists, and return it."""
    directory = site_directory(config)
    durable.make_directory(directory, parents=True)
    # The home directory may be a repository too.
    durable.write_atomically(directory / ".gitignore", "*\n")
    return directory


def new_dated_path(config: Config, prefix: str, suffix: str = "") -> Path:
    """Return an unused path in the site's directory, with the current time in its name."""
    directory = create_site_directory(config)
    stem = f"{prefix}-{datetime.now(UTC):%Y-%m-%dT%H%M%SZ}"
    path = directory / f"{stem}{suffix}"
    numbers = count(2)
    while os.path.lexists(path):
        path = directory / f"{stem}-{next(numbers)}{suffix}"
    return path


def check_is_new(path: Path) -> None:
    """Raise `OperationAborted` unless a file or directory can be created at this path."""
    if os.path.lexists(path):
        raise OperationAborted(f"{path} already exists. Choose another name, or delete it first.")
    if not path.parent.is_dir():
        raise OperationAborted(f"The directory {path.parent} does not exist. Create it first.")


def warn_unless_ignored(console: Console, path: Path) -> None:
    """Warn if Git would commit a private file."""
    with suppress(FileNotFoundError):  # Git is not installed.
        command = ["git", "check-ignore", "--quiet", "--", path.name]
        result = subprocess.run(command, cwd=path.parent, capture_output=True, check=False)  # noqa: S603
        if result.returncode == 1:  # Outside a repository, the status is 128.
            console.warn(
                f"{path} is in a Git repository, where it could be committed by accident. Move it "
                "elsewhere, or add it to .gitignore."
            )
