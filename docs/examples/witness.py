"""Two machines with data and a witness survive the failure of any one."""

from pathlib import Path
from tempfile import TemporaryDirectory

from raftcore import Membership

from cluster import Cluster
from node import RequestFailed

FOUNDERS = Membership(frozenset({"n1", "n2", "w"}), witnesses=frozenset({"w"}))
SETTINGS = {"snapshot_log_bytes": 1000, "snapshot_trailing_entries": 2}


def main(folder: Path) -> None:
    cluster = Cluster(folder, FOUNDERS)
    for name in ("n1", "n2"):
        cluster.start(name, **SETTINGS)
    witness = cluster.start("w", witness=True, **SETTINGS)
    for number in range(100):
        cluster.set("number", number)
    cluster.until(lambda: witness.log.first_index > 1)  # compacted, though it keeps no snapshots
    try:
        cluster.get(witness, "number")
    except RequestFailed as refusal:
        print(refusal)

    # While the witness is down, the others compact the entries that it needs. So after its restart
    # it gets the metadata of a snapshot.
    cluster.crash("w")
    for number in range(100, 200):
        cluster.set("number", number)
    witness = cluster.start("w", witness=True, **SETTINGS)
    cluster.until(lambda: witness.core.commit_index == cluster.leader().core.commit_index)

    # With the witness's vote, one of the two other machines is enough.
    cluster.crash(cluster.leader().name)
    cluster.set("number", 200)
    assert cluster.get(cluster.leader(), "number") == "200"
    for name in list(cluster.nodes):
        cluster.crash(name)


with TemporaryDirectory() as folder:
    main(Path(folder))
