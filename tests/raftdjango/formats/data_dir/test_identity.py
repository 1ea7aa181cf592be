"""A group's directory keeps its identity, and is rejected if it belongs to another node."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from raftdjango.formats.data_dir import identity
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.identity import open_identity, with_cluster, write_identity

CLUSTER = b"c" * 16


def test_new_directory_gets_an_identity_and_keeps_it(tmp_path):
    first = open_identity(tmp_path / "g", group="g", node_id="n1")
    assert len(first.incarnation) == 16
    assert first.cluster_id == b""
    assert open_identity(tmp_path / "g", group="g", node_id="n1") == first
    assert open_identity(tmp_path / "h", group="h", node_id="n1").incarnation != first.incarnation


def test_the_cluster_id_is_kept(tmp_path):
    formed = with_cluster(open_identity(tmp_path, group="g", node_id="n1"), CLUSTER)
    write_identity(tmp_path, formed)
    assert open_identity(tmp_path, group="g", node_id="n1") == formed


def test_directory_is_accessible_only_to_its_owner(tmp_path):
    open_identity(tmp_path / "g", group="g", node_id="n1")
    assert stat.S_IMODE((tmp_path / "g").stat().st_mode) == 0o700


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        ({"group": "g", "node_id": "n2"}, "belongs to node 'n1', but this is node 'n2'.*NODE_ID"),
        ({"group": "h", "node_id": "n1"}, "belongs to group 'g', not to 'h'"),
    ],
)
def test_directory_of_another_node_or_group_is_rejected(tmp_path, asked, words):
    open_identity(tmp_path, group="g", node_id="n1")
    with pytest.raises(StartupError, match=words):
        open_identity(tmp_path, **asked)


@pytest.mark.parametrize("content", ["", "{", "[]", '{"format": 1}', '{"format": 1, "group": 2}'])
def test_corrupt_identity_file_is_rejected(tmp_path, content):
    (tmp_path / "identity.json").write_text(content)
    with pytest.raises(StartupError, match="cannot be read"):
        open_identity(tmp_path, group="g", node_id="n1")


def test_identity_from_a_later_release_is_rejected(tmp_path):
    (tmp_path / "identity.json").write_text('{"format": 2}')
    with pytest.raises(
        StartupError, match="format version 2, but this release supports only version 1"
    ):
        open_identity(tmp_path, group="g", node_id="n1")


def test_log_without_an_identity_is_rejected(tmp_path):
    """A new incarnation that reused an old log could vote twice."""
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "segment").touch()
    with pytest.raises(StartupError, match="log exists, but the identity file"):
        open_identity(tmp_path, group="g", node_id="n1")


def test_an_interrupted_write_leaves_the_former_identity(tmp_path, monkeypatch):
    first = open_identity(tmp_path, group="g", node_id="n1")
    monkeypatch.setattr(identity.os, "fsync", lambda fd: (_ for _ in ()).throw(OSError("power")))
    with pytest.raises(OSError, match="power"):
        write_identity(tmp_path, with_cluster(first, CLUSTER))
    monkeypatch.undo()
    assert open_identity(tmp_path, group="g", node_id="n1") == first


def test_an_identity_that_is_found_is_made_durable(tmp_path, monkeypatch):
    """If the writer died before syncing the directory, a power cut could lose the identity."""
    open_identity(tmp_path / "g", group="g", node_id="n1")
    synced: list[Path] = []
    monkeypatch.setattr(identity, "sync_directory", synced.append)
    open_identity(tmp_path / "g", group="g", node_id="n1")
    assert synced == [tmp_path / "g", tmp_path]
