"""Lets a Unix socket have a path of any length.

The system limits the address that is passed to `bind()` and `connect()`, not the socket's real
path. A socket can therefore stay in its own directory, where the usual permissions protect it, and
each process makes its own short alias for that directory. Processes need not agree on the alias.
"""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

ADDRESS_BYTES_MAX = 107 if sys.platform.startswith("linux") else 103
DESCRIPTORS = Path("/proc/self/fd")
LINK_PARENT = "/tmp"  # noqa: S108 - TMPDIR may be too long as well.


@contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """Yield an address for `bind()` or `connect()` that is valid until the block ends."""
    if len(os.fsencode(path)) <= ADDRESS_BYTES_MAX:
        yield str(path)
    elif DESCRIPTORS.is_dir():
        # Unlike a link, this alias also works if /tmp is full or read-only.
        descriptor = os.open(path.parent, os.O_RDONLY)
        try:
            yield str(DESCRIPTORS / str(descriptor) / path.name)
        finally:
            os.close(descriptor)
    else:
        # The directory is new and private, so no other user can redirect the link.
        with tempfile.TemporaryDirectory(prefix="raftdjango-", dir=LINK_PARENT) as directory:
            link = Path(directory, "link")
            link.symlink_to(path.parent.absolute())
            yield str(link / path.name)
