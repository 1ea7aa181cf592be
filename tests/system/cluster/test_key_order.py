"""Primary keys increase in creation order, so polling for higher keys misses no rows."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.harness import STEADY, Cluster, Worker
from tests.support.waiting import wait_until

SINGLE = "given"
BLOCK = "given_in_blocks"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that all tests in this module share."""
    with Cluster(tmp_path_factory.mktemp("order"), COMMIT_TIMEOUT_S=30, **STEADY) as cluster:
        cluster.start_and_migrate()
        yield cluster
        cluster.assert_equal()
        cluster.assert_quiet_logs()


@pytest.fixture(scope="module")
def workers(running: Cluster) -> dict[str, list[Worker]]:
    """Each machine has two writers and a reader."""
    return {name: [running.worker(name) for _ in range(3)] for name in running.names}


def test_migrate_generates_the_same_keys_as_stock_django(running: Cluster) -> None:
    """Fixtures that were created with stock Django refer to these keys."""
    content_types, permissions = running.worker("n2").call("keys_of_migrations")
    for keys in (content_types, permissions):
        assert keys
        assert keys == list(range(1, len(keys) + 1))


@pytest.mark.parametrize(
    "ways", [(SINGLE, SINGLE), (BLOCK, BLOCK), (SINGLE, BLOCK)], ids=" and ".join
)
@pytest.mark.parametrize("machines", [("n1", "n1"), ("n1", "n2")], ids=" and ".join)
def test_keys_ascend_when_processes_insert_alternately(
    workers: dict[str, list[Worker]], machines: tuple[str, str], ways: tuple[str, str]
) -> None:
    reader = workers[machines[0]][2]
    writers = [workers[machine][number] for number, machine in enumerate(machines)]
    reader.call("read_value", "", "linearizable")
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


def test_polling_misses_no_row_while_all_machines_insert(workers: dict[str, list[Worker]]) -> None:
    reader = workers["n1"][2]
    rows = 30
    reader.call("read_value", "", "linearizable")
    last = reader.call("highest_key")
    reader.begin("follow", last, 6 * rows)
    writers = [
        writer.begin(way, f"at once {name} {way}", rows)
        for name, three in workers.items()
        for writer, way in zip(three, (SINGLE, BLOCK), strict=False)
    ]
    keys = sorted(key for writer in writers for key in writer.result())
    assert keys == list(range(last + 1, last + 1 + 6 * rows))
    assert reader.result() == 6 * rows
