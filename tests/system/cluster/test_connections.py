"""Connections work when they are kept, closed midway, shared by threads or inherited by children."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.harness import Cluster, Worker


@pytest.fixture
def worker(shared: Cluster) -> Worker:
    """A fresh process on a node that does not lead."""
    return shared.worker(shared.followers()[0])


def test_forked_children_share_neither_channel_nor_keys(worker: Worker) -> None:
    done = worker.call("forked", "forked", 3)
    assert done["others"] == [True] * 3, "a connection of their own"
    assert done["same"], "the parent's stays"
    keys = [key for of_one in done["keys"] for key in of_one]
    assert len(keys) == 3 + 20 + 3 * 23
    assert len(set(keys)) == len(keys)


def test_a_fork_inside_a_block_leaves_the_block_to_the_parent(worker: Worker) -> None:
    done = worker.call("forked_in_a_block", "inside")
    assert done["child"].startswith("ProgrammingError: Cannot open a new connection in an atomic")
    assert worker.call("items", "inside") == {"inside parent": 7, "inside later-0": 0}


def test_a_child_that_is_forked_amid_work_has_locks_of_its_own(worker: Worker) -> None:
    found = worker.call("forked_amid_work", "amid")
    assert all(found.values()), found
    assert len(worker.call("items", "amid child")) == 2


def test_a_connection_closed_inside_a_block(worker: Worker) -> None:
    errors = worker.call("closed_in_a_block", "closed")
    assert errors == ["ProgrammingError", "ProgrammingError"], "as with stock SQLite"
    assert set(worker.call("items", "closed")) == {"closed behind"}


def test_a_thread_that_ends_inside_a_block_loses_it_and_keeps_no_lock(worker: Worker) -> None:
    worker.call("thread_ends_in_a_block", "thread")
    assert set(worker.call("items", "thread")) == {"thread behind"}


def test_persistent_connections(worker: Worker) -> None:
    assert worker.call("persistent", 5) == [1, True, True]


def test_many_threads(worker: Worker) -> None:
    made = worker.call("many_threads", "many", 16)
    keys = [key for of_one in made for key in of_one]
    assert len(set(keys)) == len(keys) == 16 * 5


def test_asynchronous_code(worker: Worker) -> None:
    keys, found = worker.call("asynchronous", "async")
    assert len(set(keys)) == found == 7


def test_requests_reuse_the_connection_that_django_has_closed(worker: Worker) -> None:
    done = worker.call("requests_that_write", "reuse")
    assert done == {"reused": [False, True, True], "signals": 3}
    assert worker.call("request_sql", "SELECT last_insert_rowid(), changes()") == [True, [[0, 0]]]
    assert sum(worker.call("items", "reuse many").values()) == 1100


def test_a_connection_is_reused_only_if_it_is_as_new(worker: Worker) -> None:
    assert worker.call("reused_after") == ["nothing"]
    assert not worker.call("items", "never committed")
    assert not worker.call("reused_with_other_options")


def test_asgi_requests_reuse_a_connection_with_its_init_command(worker: Worker) -> None:
    assert worker.call("reused_under_asgi") == [[False, [[77]]], [True, [[77]]]]


def test_a_child_does_not_reuse_its_parents_connection(worker: Worker) -> None:
    assert worker.call("reused_by_a_child") == [False, True]


def test_a_reused_connection_follows_the_schema(shared: Cluster, worker: Worker) -> None:
    other = shared.worker(shared.leader())
    other.call("request_sql", "CREATE TABLE grows (id INTEGER PRIMARY KEY)")
    for key in (1, 2):  # The second write keeps the table's triggers.
        worker.call("request_sql", f"INSERT INTO grows VALUES ({key})")
    other.call("request_sql", "ALTER TABLE grows ADD COLUMN word")
    assert worker.call("request_sql", "INSERT INTO grows VALUES (3, 'new')")[0]
    shared.assert_equal()
    assert other.call("request_sql", "SELECT * FROM grows")[1] == [[1, None], [2, None], [3, "new"]]


@pytest.mark.parametrize("suffixes", [("-wal", "-shm"), ("", "-wal", "-shm")], ids=["wal", "all"])
def test_a_connection_to_replaced_files_is_not_reused(
    shared: Cluster, suffixes: tuple[str, ...]
) -> None:
    name = shared.followers()[0]
    worker, query = (
        shared.worker(name),
        f"SELECT name FROM project_item WHERE value = {len(suffixes)}00",
    )
    shared.assert_equal()
    assert worker.call("request_sql", query)[1] == []
    assert shared.stop(name) == 0
    for path in (Path(f"{shared.database(name)}{suffix}") for suffix in suffixes):
        shutil.copy(path, f"{path}.copy")
        Path(f"{path}.copy").replace(path)
    shared.start(name)
    shared.await_ready(name)
    shared.worker(shared.leader()).call("create_item", f"later {suffixes}", 100 * len(suffixes))
    shared.assert_equal()
    assert worker.call("request_sql", query) == [False, [[f"later {suffixes}"]]]
