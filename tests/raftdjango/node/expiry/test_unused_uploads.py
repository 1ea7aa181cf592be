"""The raftnode purges what `ReplicatedStorage` would purge at its next write, and nothing else."""

from __future__ import annotations

from raftdjango.formats.entries import ApplyResultKind
from raftdjango.node.expiry import unused_uploads
from tests.raftdjango.node.expiry.sites import (
    DAY_S,
    FILES,
    commit,
    create_file_tables,
    pass_days,
    row,
    upload,
    wall_time,
)
from tests.support.node.members import formed
from tests.support.node.nodes import NODE_TIMEOUT_S, command

CHUNK_COUNTS = "SELECT content, count(*) FROM raft_file_piece GROUP BY 1 ORDER BY 1"


def test_only_expired_content_without_a_file_is_purged(cluster):
    create_file_tables(cluster)
    upload(cluster, "deleted", b"data", chunks=2 * unused_uploads.CHUNKS_MAX)
    upload(cluster, "empty", b"", chunks=0)
    upload(cluster, "live", b"data", chunks=2, has_file=True, is_unused=False)
    upload(cluster, "restored", b"data", chunks=3, has_file=True)
    pass_days(cluster, 3000 / DAY_S)
    assert len(cluster.rows("n1", CHUNK_COUNTS)) == 3
    upload(cluster, "uploading", b"data", chunks=1)
    pass_days(cluster, 1000 / DAY_S)
    cluster.assert_equal()
    assert cluster.rows("n1", CHUNK_COUNTS) == [("live", 2), ("restored", 3), ("uploading", 1)]
    assert cluster.rows("n1", "SELECT content FROM raft_file_unused") == [("uploading",)]


def test_purge_is_void_if_the_file_is_restored_meanwhile():
    with formed(1) as cluster:
        create_file_tables(cluster)
        upload(cluster, "photo", b"data", chunks=2)
        purge = unused_uploads._plan_purge(cluster.database("n1"), wall_time(cluster) + DAY_S)
        commit(cluster, row(FILES, "default", "photo", "photo", 8, "", 0.0, 0.0))
        client = cluster.client("n1")
        outcome = client.propose(*command(purge, client=client), timeout_s=NODE_TIMEOUT_S)
        assert outcome.apply_result.kind is ApplyResultKind.CONFLICT
        assert cluster.rows("n1", CHUNK_COUNTS) == [("photo", 2)]
