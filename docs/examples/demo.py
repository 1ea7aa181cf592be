"""Shows writes, reads, a snapshot, a replaced member, a leadership transfer and a power failure."""

from pathlib import Path
from tempfile import TemporaryDirectory

from raftcore import AddLearner, ChangeRefused, NotLeader, Promote, Remove

from cluster import Cluster
from machine import Rejected


def main(folder: Path) -> None:
    cluster = Cluster(folder)
    for name in ("n1", "n2", "n3"):
        cluster.start(name, snapshot_log_bytes=10_000, snapshot_trailing_entries=10)
    assert cluster.set("colour", "red") is None
    assert cluster.set("colour", "blue") == "red"

    # A bad command goes through the log like any other; its result is the refusal.
    leader = cluster.leader()
    try:
        cluster.result(leader.propose(b"colour", cluster.now_ms))
    except Rejected as refusal:
        print(refusal)

    # A follower refuses writes and names the leader. Its reads are linearizable.
    leaving, follower = next((n, node) for n, node in cluster.nodes.items() if node is not leader)
    try:
        follower.propose(b"colour=green", cluster.now_ms)
    except NotLeader as refusal:
        assert refusal.leader == leader.name
    assert cluster.get(follower, "colour") == "blue"

    # After enough writes the leader takes a snapshot, and its log loses the beginning. So a new
    # node starts from the snapshot.
    for number in range(200):
        cluster.set(f"key {number}", number)
    assert leader.log.first_index > 1

    # n4 joins as a learner. Once it has caught up, one change replaces another node by it.
    cluster.start("n4")
    cluster.result(leader.change([AddLearner("n4")], cluster.now_ms))

    def replaced() -> bool:
        try:
            leader.change([Promote("n4"), Remove(leaving)], cluster.now_ms)
        except ChangeRefused as refusal:
            assert refusal.reason == "not caught up", refusal
            return False
        return True

    cluster.until(replaced)
    # Two voters change, so this takes two entries: a joint configuration, then the final one.
    cluster.until(lambda: not leader.core.status(cluster.now_ms).membership_pending)
    cluster.until(lambda: follower.core.removed)
    cluster.crash(leaving)

    # Hand over leadership, for instance before maintenance of this machine.
    leader.transfer("n4", cluster.now_ms)
    cluster.until(lambda: leader.core.leader == "n4")

    # A power failure of all nodes loses no acknowledged write.
    names = list(cluster.nodes)
    for name in names:
        cluster.crash(name)
    for name in names:
        cluster.start(name)
    assert cluster.nodes["n4"].log.first_index > 1
    assert cluster.get(cluster.leader(), "key 199") == "199"
    for name in names:
        cluster.crash(name)


with TemporaryDirectory() as folder:
    main(Path(folder))
