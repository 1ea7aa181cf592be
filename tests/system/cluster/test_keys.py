"""No key is given twice by any process of any node, whatever happens to the sequences."""

from __future__ import annotations

import json
from bisect import bisect
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import STEADY, Cluster, Worker, WorkerError

SETTINGS = STEADY
HIGH = 10_000_000
LARGEST = 2**63 - 1


@pytest.fixture(scope="module")
def workers(running: Cluster) -> list[Worker]:
    """Two processes on each node."""
    return [running.worker(name) for name in running.names for _ in range(2)]


@pytest.fixture
def shared(running: Cluster, workers: list[Worker]) -> Iterator[Cluster]:
    """Without rows, and with sequences that begin anew."""
    running.assert_equal()  # Or rows would stay that have not arrived yet.
    workers[0].call("delete_items")
    workers[0].call("execute", "DELETE FROM sqlite_sequence")
    running.assert_equal()
    yield running
    running.assert_equal()


@pytest.fixture
def six(shared: Cluster, workers: list[Worker]) -> list[Worker]:
    """Each of them has been given keys above `HIGH`."""
    workers[0].call("create_with_key", HIGH, "high")
    shared.assert_equal()
    for number, worker in enumerate(workers):
        assert min(worker.call("given", f"{number} before", 3)) > HIGH
    shared.assert_equal()
    return workers


def give(workers: list[Worker], what: str, count: int = 30) -> list[int]:
    """All create rows at once, and none stays; the keys."""
    for number, worker in enumerate(workers):
        worker.begin("given", f"{number} {what}", count)
    keys = [key for worker in workers for key in worker.result()]
    workers[0].call("delete_items")
    return keys


RESETS = {
    "update": "UPDATE sqlite_sequence SET seq = 0 WHERE name = 'project_item'",
    "qualified": 'UPDATE OR IGNORE "main"."sqlite_sequence" SET seq = 0',
    "delete": "DELETE FROM main.sqlite_sequence WHERE name = 'project_item'",
}


@pytest.mark.parametrize("sql", RESETS.values(), ids=RESETS)
def test_a_sequence_that_one_process_resets_begins_anew_in_all(
    shared: Cluster, six: list[Worker], sql: str
) -> None:
    six[0].call("delete_items")
    six[0].call("execute", sql)
    shared.assert_equal()
    keys = give(six, "after") + give(six, "later")
    assert max(keys) < HIGH
    assert max(Counter(keys).values()) == 1


def test_flush_resets_for_all(shared: Cluster, six: list[Worker]) -> None:
    flushed = shared.manage("n2", "flush", "--no-input")
    assert flushed.returncode == 0, flushed.stderr
    shared.assert_equal()
    keys = give(six, "after")
    assert max(keys) < HIGH
    assert max(Counter(keys).values()) == 1


def test_a_sequence_that_is_raised_is_raised_for_all(shared: Cluster, six: list[Worker]) -> None:
    """As when data of a backup is put back, whose highest rows were gone already."""
    six[3].call("execute", f"UPDATE sqlite_sequence SET seq = {9 * HIGH}")
    shared.assert_equal()
    keys = give(six, "after")
    assert min(keys) > 9 * HIGH
    assert max(Counter(keys).values()) == 1


def test_keys_far_above_and_the_last_one(shared: Cluster, six: list[Worker]) -> None:
    six[0].call("create_with_key", 10**9, "far above")
    keys = give(six, "beside it")
    assert len(set(keys)) == len(keys)
    assert six[5].call("create_with_key", LARGEST, "the last one") == LARGEST
    shared.assert_equal()
    for script, said in (("given", "has no keys left"), ("four_tables", "disk is full")):
        with pytest.raises(WorkerError, match=said) as caught:
            six[4].call(script, "behind the last one", *([1] if script == "given" else []))
        assert caught.value.kind == "OperationalError"
    six[1].call("delete_items")
    six[1].call("execute", RESETS["update"])
    shared.assert_equal()
    assert max(give(six, "anew")) < HIGH


def test_keys_go_on_behind_a_fixture(shared: Cluster, six: list[Worker], tmp_path: Path) -> None:
    names = [f"loaded {n}" for n in range(3)]
    rows = [
        {"model": "project.item", "pk": 5 * HIGH + n, "fields": {"name": name}}
        for n, name in enumerate(names)
    ]
    fixture = tmp_path / "items.json"
    fixture.write_text(json.dumps(rows))
    six[2].call("command", "loaddata", str(fixture))
    shared.assert_equal()
    keys = give(six, "after", 2)
    assert sorted(keys) == [5 * HIGH + len(rows) + n for n in range(12)]


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_random_lives(shared: Cluster, workers: list[Worker], seed: int) -> None:
    """Between two resets, in the order of the log, no key is given twice."""
    for number, worker in enumerate(workers):
        worker.begin("live", 100 * seed + number, 60)
    lives: list[dict[str, Any]] = [worker.result() for worker in workers]
    resets = sorted(index for life in lives for index in life["resets"])
    given = Counter((bisect(resets, index), key) for life in lives for index, key in life["given"])
    assert resets
    assert len(given) > 500
    assert [each for each, count in given.items() if count > 1] == []
