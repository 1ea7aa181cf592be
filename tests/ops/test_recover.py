"""`raftctl recover` loses no entry of the log, and a second run finishes an interrupted one."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcore.storage.wal import WriteAheadLog
from raftdjango.node.errors import StartRefused
from raftdjango.ops import recover as recovering
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.recover import node_stopped, read_surviving_state, recover
from tests.node.nodes import GROUP, Cluster, make_table
from tests.node.test_compaction import Notes


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Yield a cluster of three crashed nodes, of which n1 is to be recovered."""
    with Cluster(3) as cluster:
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        cluster.level()
        Notes(cluster, "n1").write(3)
        for name in cluster.names:
            cluster.crash(name)
        monkeypatch.setattr(recovering, "get_settings", lambda: cluster.settings("n1"))
        monkeypatch.setattr(recovering, "database_path", lambda alias: cluster.database("n1"))
        monkeypatch.setattr(recovering, "group_of", lambda alias: GROUP)
        yield cluster


def run() -> Path | None:
    with node_stopped():
        return recover(read_surviving_state(GROUP))


def assert_goes_on(cluster: Cluster) -> None:
    cluster.start("n1")
    assert cluster.leader(["n1"]) == "n1"
    client = cluster.client("n1")
    notes = Notes(cluster, "n1")
    notes.client, notes.written = client, 3
    notes.write(1)
    assert [key for key, _ in cluster.rows("n1")] == [1, 2, 3, 4]


@pytest.mark.parametrize("step", range(4))
def test_ended_in_the_middle_it_is_finished_by_the_next_run(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """The command fails before it writes the cluster id, before each rename, or before the sync."""
    renamed: list[Path] = []

    def end(*arguments: Any) -> Any:
        raise OSError("ended here")

    def rename(self: Path, target: Path) -> Any:
        renamed.append(self)
        return end() if len(renamed) == step else Path.replace(self, target)

    with monkeypatch.context() as patch:
        if step == 0:
            patch.setattr(recovering, "_write_cluster_id", end)
        elif step < 3:
            patch.setattr(Path, "rename", rename)
        else:
            patch.setattr(recovering, "sync_folder", end)
        with pytest.raises(CommandRefused, match="ended here"):
            run()
    if step in {1, 2}:
        with pytest.raises(StartRefused):
            cluster.start("n1")
    run()
    assert_goes_on(cluster)


def test_what_the_log_alone_holds_comes_too(cluster: Cluster, tmp_path: Path) -> None:
    """The log may be ahead of the database, after a power cut or by uncommitted entries."""
    for path in cluster.folder.glob("n1.db*"):
        path.unlink()
    with pytest.raises(CommandRefused, match="no database of a cluster"):
        read_surviving_state(GROUP)
    shutil.copy(cluster.database("n2"), cluster.database("n1"))
    found = read_surviving_state(GROUP)
    with closing(WriteAheadLog.open(cluster.settings("n1").group_dir(GROUP) / "log")) as log:
        assert found.last_index == max(log.last_index, found.applied_index)
    assert found.last_term > 0
    assert set(found.others) == {"n2", "n3"}
    left = run()
    assert left is not None
    assert (left / "log").is_dir()
    assert_goes_on(cluster)
