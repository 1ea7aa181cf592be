"""A full disk is an error that says so, not a signal that kills the process."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from raftdjango.right_of_way.order import RightOfWay


@pytest.mark.skipif(not hasattr(os, "posix_fallocate"), reason="the system cannot allocate")
def test_the_file_has_its_room(tmp_path: Path, right: RightOfWay) -> None:
    sparse = tmp_path / "earlier" / right.path.name
    sparse.parent.mkdir()
    with sparse.open("wb") as file:
        file.truncate(right.path.stat().st_size)  # As an earlier release left it.
    RightOfWay.open(sparse.parent)
    for path in (right.path, sparse):
        assert path.stat().st_blocks * 512 >= path.stat().st_size


def test_no_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", full, raising=False)
    with pytest.raises(OSError, match=r"No space left on device: '.*right-of-way"):
        RightOfWay.open(tmp_path)
