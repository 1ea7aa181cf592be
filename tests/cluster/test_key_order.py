"""A row that was created later has the higher key: polling for higher keys misses no row."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftdjango.writeset import LEVEL
from tests.cluster.harness import Cluster, wait_until

SINGLE, BLOCK = "given", "given_in_blocks"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes of one release for all tests here."""
    cluster = Cluster(tmp_path_factory.mktemp("order"), COMMIT_TIMEOUT_S=30)
    try:
        cluster.start()
        cluster.leader()
        cluster.worker("n1").call("migrate")
        wait_until(lambda: (cluster.status("n3") or {}).get("level") == LEVEL, "what all know")
        yield cluster
        cluster.assert_equal()
        cluster.assert_quiet_logs()
    finally:
        cluster.close()


def test_migrations_give_the_keys_of_stock_django(running: Cluster) -> None:
    """Fixtures that were made there name them."""
    for keys in running.worker("n2").call("keys_of_migrations"):
        assert keys == list(range(1, len(keys) + 1))


@pytest.mark.parametrize(
    ("machines", "ways"),
    [
        (("n1", "n2"), (SINGLE, SINGLE)),
        (("n1", "n1"), (SINGLE, SINGLE)),
        (("n1", "n1"), (BLOCK, BLOCK)),
        (("n1", "n1"), (SINGLE, BLOCK)),
    ],
    ids=["two machines", "one machine", "blocks of one machine", "blocks and single rows"],
)
def test_processes_that_create_by_turns(
    running: Cluster, machines: tuple[str, str], ways: tuple[str, str]
) -> None:
    reader, *writers = [running.worker(name) for name in (machines[0], *machines)]
    name = " ".join([*machines, *ways])
    last = reader.call("highest_key")
    seen: list[str] = []

    def read() -> bool:
        nonlocal last
        for key, row in reader.call("behind", last):
            last = key
            seen.append(row)
        return len(seen) == 20

    for turn in range(20):
        writers[turn % 2].call(ways[turn % 2], f"{name} {turn}", 1)
        read()
    wait_until(read, "the last row")
    assert seen == [f"{name} {turn}-0" for turn in range(20)]


def test_single_rows_of_all_machines_at_once(running: Cluster) -> None:
    reader = running.worker("n1")
    writers = [running.worker(name) for name in running.names for _ in range(2)]
    reader.begin("follow", reader.call("highest_key"), 6 * 50)
    for number, writer in enumerate(writers):
        writer.begin(SINGLE, f"at once {number}", 50)
    for writer in writers:
        writer.result()
    assert reader.result() == 6 * 50
