"""Markers from earlier releases keep their meaning, and a corrupt marker is not ignored."""

import json

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.divergence_marker import read_marker


@pytest.mark.parametrize(
    ("differs", "has_forked"),
    [
        ("its cluster was recovered", True),
        ("its cluster has gone back to an earlier state", True),
        ("its database differs in shop_item", False),
    ],
)
def test_a_marker_of_0_3_shows_a_fork_by_its_text(differs, has_forked, tmp_path):
    stored = {"is_suspect": False, "differs": differs, "copied_at": []}
    (tmp_path / layout.DIVERGENCE_MARKER).write_text(json.dumps(stored))
    assert read_marker(tmp_path).has_forked is has_forked


@pytest.mark.parametrize("content", [b"", b"\xff", b"{}", b"[]"])
def test_corrupt_marker_makes_the_database_suspect(content, tmp_path):
    (tmp_path / layout.DIVERGENCE_MARKER).write_bytes(content)
    assert read_marker(tmp_path).is_suspect
