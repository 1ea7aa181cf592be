"""Hold a backup on its way to or from the developer's computer, and leave no copy behind."""

from __future__ import annotations

import base64
import os
import secrets
import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

from . import durable
from .system import run

if TYPE_CHECKING:
    from .site import Site

CHUNK_BYTES = 256 * 1024
"""Small enough that a slow connection delivers a chunk before the other side's timeout."""
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

_cleaners: dict[str, subprocess.Popen[bytes]] = {}


def create(site: Site) -> str:
    """Create a private directory that is deleted when this process ends, even by a signal."""
    # /tmp may be kept in memory, which is too small for a database.
    parent = site.home.with_suffix(".transfers")
    durable.make_directory(parent)
    boot_id = BOOT_ID.read_text().strip()
    for path in parent.iterdir():
        if not path.name.startswith(boot_id):  # The machine lost power during that transfer.
            run(["rm", "-rf", "--", path])
    directory = parent / f"{boot_id}-{secrets.token_hex(4)}"
    _cleaners[str(directory)] = subprocess.Popen(  # noqa: S603
        ["/bin/sh", "-c", 'trap "" HUP TERM; read -r line; rm -rf -- "$0"', directory],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    durable.make_directory(directory, 0o700)
    return str(directory)


def delete(site: Site, directory: str) -> None:
    """Delete a directory that `create()` has returned."""
    _cleaners.pop(directory).communicate()


def give_to_site(site: Site, directory: str) -> None:
    """Make the site's user the owner of the directory. Root must not write to it afterward."""
    for path in [*Path(directory).iterdir(), Path(directory)]:
        shutil.chown(path, site.name)


def append(site: Site, path: str, data: str) -> None:
    """Append a chunk, which is in Base64, to a file."""
    with Path(path).open("ab") as file:
        file.write(base64.b64decode(data))


def size(site: Site, path: str) -> int | None:
    """Return the size of a file, or None if it does not exist."""
    return os.lstat(path).st_size if os.path.lexists(path) else None


def read(site: Site, path: str, offset: int) -> str:
    """Return a chunk of a file in Base64, or an empty string at the end of the file."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        return base64.b64encode(os.pread(descriptor, CHUNK_BYTES, offset)).decode()
    finally:
        os.close(descriptor)
