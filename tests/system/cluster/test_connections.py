"""Tests of connections that are persistent, closed early, or used by threads or forked children."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.harness import Cluster, Worker


@pytest.fixture
def worker(shared: Cluster) -> Worker:
    """A new application process on a follower."""
    return shared.worker(shared.followers()[0])


def test_forked_children_use_their_own_connections_and_keys(worker: Worker) -> None:
    done = worker.call("forked", "forked", 3)
    assert done["others"] == [True] * 3, "each child must open its own connection"
    assert done["same"], "the parent must keep its connection"
    keys = [key for own_keys in done["keys"] for key in own_keys]
    assert len(keys) == 3 + 20 + 3 * 23
    assert len(set(keys)) == len(keys)


def test_fork_inside_a_transaction_leaves_it_to_the_parent(worker: Worker) -> None:
    done = worker.call("forked_in_a_block", "inside")
    assert done["child"].startswith("ProgrammingError: Cannot open a new connection in an atomic")
    assert worker.call("items", "inside") == {"inside parent": 7, "inside later-0": 0}


def test_child_forked_during_queries_takes_its_own_file_locks(worker: Worker) -> None:
    found = worker.call("forked_amid_work", "amid")
    assert all(found.values()), found
    assert len(worker.call("items", "amid child")) == 2


def test_closing_the_connection_discards_the_open_transaction(worker: Worker) -> None:
    errors = worker.call("closed_in_a_block", "closed")
    assert errors == ["ProgrammingError", "ProgrammingError"], "as with stock SQLite"
    assert set(worker.call("items", "closed")) == {"closed behind"}


def test_thread_exit_discards_its_transaction_and_releases_the_lock(worker: Worker) -> None:
    worker.call("thread_ends_in_a_block", "thread")
    assert set(worker.call("items", "thread")) == {"thread behind"}


def test_conn_max_age_controls_how_long_a_connection_is_kept(worker: Worker) -> None:
    assert worker.call("persistent", 5) == {
        "connections": 1,
        "kept_open": True,
        "closed_when_expired": True,
    }


def test_concurrent_threads_get_distinct_keys(worker: Worker) -> None:
    made = worker.call("many_threads", "many", 16)
    keys = [key for own_keys in made for key in own_keys]
    assert len(set(keys)) == len(keys) == 16 * 5


def test_async_orm_and_sync_to_async_writes_are_saved(worker: Worker) -> None:
    keys, found = worker.call("asynchronous", "async")
    assert len(set(keys)) == found == 7


def test_requests_reuse_the_connection_that_django_has_closed(worker: Worker) -> None:
    done = worker.call("requests_that_write", "reuse")
    assert done == {"reused": [False, True, True], "signals": 3}
    assert worker.call("request_sql", "SELECT last_insert_rowid(), changes()") == [True, [[0, 0]]]
    assert sum(worker.call("items", "reuse many").values()) == 1100


def test_connection_is_reused_only_if_its_state_is_unchanged(worker: Worker) -> None:
    assert worker.call("reused_after") == ["nothing"]
    assert not worker.call("items", "never committed")
    assert not worker.call("reused_with_other_options")


def test_asgi_requests_reuse_a_connection_with_its_init_command(worker: Worker) -> None:
    # Each pair is whether the connection was reused, and the result of `PRAGMA cache_size`.
    assert worker.call("reused_under_asgi") == [[False, [[77]]], [True, [[77]]]]


def test_a_child_does_not_reuse_its_parents_connection(worker: Worker) -> None:
    reused_by_child, reused_by_parent = worker.call("reused_by_a_child")
    assert (reused_by_child, reused_by_parent) == (False, True)


def test_reused_connection_sees_schema_changes(shared: Cluster, worker: Worker) -> None:
    other = shared.worker(shared.leader())
    other.call("request_sql", "CREATE TABLE grows (id INTEGER PRIMARY KEY)")
    for key in (1, 2):  # After the second write, the connection keeps the table's triggers.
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
    worker = shared.worker(name)
    query = f"SELECT name FROM project_item WHERE value = {len(suffixes)}00"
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
