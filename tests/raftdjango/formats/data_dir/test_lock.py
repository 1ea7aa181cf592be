"""Only one process at a time holds the lock of a data directory."""

from __future__ import annotations

import os

import pytest

from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.lock import DataDirLock


def test_one_lock_at_a_time_and_the_holder_is_named(tmp_path):
    first, second = DataDirLock(tmp_path / "d"), DataDirLock(tmp_path / "d")
    first.acquire()
    with pytest.raises(
        StartupError, match=f"Another raftnode .process {os.getpid()}. is already using"
    ):
        second.acquire()
    first.release()
    second.acquire()
    second.release()
