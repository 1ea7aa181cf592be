"""Helpers that select this machine's database and create its undo points."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdjango.ops.restore import undo
from raftdjango.ops.timelines import local_cluster
from raftdjango.utils.files.progress import no_progress


def create_undo_point(restored_bytes: int = 0) -> undo.UndoPoint:
    check = undo.BackgroundIntegrityCheck("default")
    return undo.create_undo_point("default", restored_bytes, check, no_progress, no_progress)


def use_database(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (local_cluster, undo):
        monkeypatch.setattr(module, "database_path", lambda alias: path)
