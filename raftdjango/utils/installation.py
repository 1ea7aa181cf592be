"""Keeps a running process from importing modules of another release of raftdjango.

An application process imports `raftdjango.ops` only when it first needs an operation, which may be
days after it started. If raftdjango was upgraded in the meantime, the new modules would be combined
with the old ones in memory, and an operation such as a backup would run untested code.
"""

from __future__ import annotations

import sys
from pathlib import Path

import raftdjango


class RestartRequired(Exception):
    """The installed release of raftdjango is not the release that this process is running."""


def _read_version_file() -> bytes | None:
    """Return the contents of the file that defines `__version__`, or None if it is unreadable."""
    try:
        return Path(raftdjango.__file__).read_bytes()
    except OSError:
        return None


_VERSION_FILE_AT_STARTUP = _read_version_file()


def check_can_import(module_name: str) -> None:
    """Raise `RestartRequired` if importing the module now would mix two releases."""
    if module_name not in sys.modules and _read_version_file() != _VERSION_FILE_AT_STARTUP:
        raise RestartRequired(
            "raftdjango was upgraded or removed after this process started. Restart the "
            "application processes on this machine, and then try again."
        )
