"""An application's migrations run on three nodes, under load and while nodes fail."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, Worker, WorkerError, dump
from tests.support.waiting import wait_until

LAST = "0006_tidy"
COUNT = 500


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that all tests in this module share, and must leave running."""
    with Cluster(
        tmp_path_factory.mktemp("evolving"),
        COMMIT_TIMEOUT_S=30,
        django_settings="tests.system.cluster.evolving.settings",
        **STEADY,
    ) as cluster:
        cluster.start()
        cluster.leader()
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def evolving(shared: Cluster) -> Iterator[Cluster]:
    """The cluster with only the first migration applied, and with some books.

    Its databases must be equal after the test.
    """
    shared.worker(shared.leader()).call("prepare", COUNT)
    shared.assert_equal()
    yield shared
    shared.assert_equal()
    shared.dismiss_workers()


def books_of(cluster: Cluster, name: str) -> list[list[object]]:
    """Return a node's books, after checking that the data migrations were applied correctly."""
    cluster.assert_equal()
    found = cluster.worker(name).call("books")
    assert [book[2] for book in sorted(found)] == [n * 25 for n in range(COUNT)]
    assert {book[3] for book in found} == {"new"}
    assert all(book[4] for book in found)
    return found


def schema_of(cluster: Cluster, name: str) -> list[object]:
    return list(dump(cluster.database(name))["sqlite_master"])


def test_all_nodes_migrate_at_once_under_load(evolving: Cluster, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    writers = [evolving.worker(name) for name in evolving.names]
    touchers = [evolving.worker(name) for name in evolving.names[:2]]
    for number, writer in enumerate(writers):
        writer.begin("write_until", str(stop), f"writer {number} of all")
    for toucher in touchers:
        toucher.begin("touch_books_until", str(stop))
    migrating = [evolving.worker(name) for name in evolving.names]
    for worker in migrating:
        worker.begin("migrate_to", LAST)
    for worker in migrating:
        worker.result()
    stop.touch()
    for writer in writers:
        assert writer.result()["failed"] == []
    for toucher in touchers:
        assert toucher.result()["failed"] == []
    assert books_of(evolving, "n1") == books_of(evolving, "n3")
    unchanged = evolving.manage("n2", "makemigrations", "--check", "--dry-run")
    assert unchanged.returncode == 0, unchanged.stdout


def test_migrations_run_forwards_and_backwards_from_different_nodes(evolving: Cluster) -> None:
    n2, n3 = evolving.worker("n2"), evolving.worker("n3")
    n2.call("migrate_to", LAST)
    before = schema_of(evolving, "n2")
    n3.call("migrate_to", "0001")
    evolving.assert_equal()
    assert n2.call("rows", "SELECT count(*), sum(price) FROM evolving_book") == [
        [COUNT, sum(n / 4 for n in range(COUNT))]
    ]
    n2.call("migrate_to", LAST)
    books_of(evolving, "n3")
    assert schema_of(evolving, "n2") == before
    n3.call("migrate_to", "zero")
    assert "evolving" not in str(schema_of(evolving, "n3"))
    n2.call("migrate_to", LAST, "--fake")
    evolving.assert_equal()
    assert "evolving_" not in str(schema_of(evolving, "n1"))
    shown = evolving.manage("n3", "showmigrations", "evolving").stdout
    assert shown.count("[X]") == 6, shown
    n3.call("migrate_to", "zero", "--fake")


def test_failed_migration_leaves_every_node_unchanged(evolving: Cluster) -> None:
    worker = evolving.worker("n2")
    before = {name: dump(evolving.database(name)) for name in evolving.names}
    with pytest.raises(WorkerError, match="in the middle"):
        worker.call("migrate_and_fail")
    evolving.assert_equal()
    for name in evolving.names:
        after = dump(evolving.database(name))
        assert after["sqlite_master"] == before[name]["sqlite_master"]
        assert after["evolving_book"] == before[name]["evolving_book"]
        assert after["django_migrations"] == before[name]["django_migrations"]
    worker.call("migrate_to", LAST)
    books_of(evolving, "n3")


def test_node_that_was_down_during_migrations_catches_up(evolving: Cluster) -> None:
    away = evolving.followers()[0]
    here = [name for name in evolving.names if name != away]
    evolving.kill(away)
    evolving.worker(here[0]).call("migrate_to", LAST)
    evolving.worker(here[1]).call("create_item", "written on the new schema")
    evolving.start(away)
    books_of(evolving, away)


def test_next_migrate_completes_a_killed_non_atomic_migration(
    evolving: Cluster, tmp_path: Path
) -> None:
    """`migrate` is killed between two batches of a non-atomic migration."""
    started = tmp_path / "started"
    killed = evolving.worker("n1").begin("migrate_and_hang", str(started))
    wait_until(started.exists, "a migration under way")
    killed.signal(signal.SIGKILL)
    # The migration lock expires, and the migration starts over, as on stock SQLite.
    evolving.worker("n2").call("migrate_to", LAST)
    books_of(evolving, "n1")


def test_paused_migrate_does_not_apply_a_migration_twice(evolving: Cluster, tmp_path: Path) -> None:
    """The migration lock expires while the process is paused, for example by Ctrl-Z."""
    started = tmp_path / "started"
    go_on = tmp_path / "go_on"
    first = evolving.worker("n1")
    other = evolving.worker("n2")
    first.begin("migrate_rows", str(started), str(go_on))
    wait_until(started.exists, "a migration under way")
    first.signal(signal.SIGSTOP)
    go_on.touch()
    try:
        other.call("migrate_rows", str(tmp_path / "started_too"), str(go_on))
    finally:
        first.signal(signal.SIGCONT)
    error = ""
    try:
        first.result()
    except WorkerError as raised:
        error = str(raised)
    assert not error or "Run migrate again" in error
    evolving.assert_equal()
    assert other.call("rows", "SELECT count(*) FROM evolving_book WHERE name = 'bonus'") == [[1]]
    recorded = "SELECT count(*) FROM django_migrations WHERE app = 'evolving' AND name LIKE '0002%'"
    assert other.call("rows", recorded) == [[1]]
    other.call("migrate_to", "0001", "--fake")


@pytest.mark.parametrize("what", ["leader", "follower"])
def test_migrations_complete_when_a_node_is_killed(
    evolving: Cluster, tmp_path: Path, what: str
) -> None:
    leader = evolving.leader()
    victim = leader if what == "leader" else evolving.followers()[0]
    other = next(name for name in evolving.followers() if name != victim)
    stop = tmp_path / "stop"
    writer = evolving.worker(other).begin("write_until", str(stop), f"writer beside a {what}")
    migrating = evolving.worker(other).begin("migrate_to", LAST)
    reader = evolving.worker(other)
    done = "SELECT count(*) FROM django_migrations WHERE app = 'evolving'"
    wait_until(lambda: reader.call("rows", done)[0][0] > 1, "the second migration")
    evolving.kill(victim)
    migrating.result()
    stop.touch()
    assert writer.result()["failed"] == []
    evolving.start(victim)
    books_of(evolving, victim)


def test_sqlmigrate_inspectdb_sqlsequencereset_and_flush_work(evolving: Cluster) -> None:
    worker: Worker = evolving.worker("n1")
    worker.call("migrate_to", LAST)
    evolving.assert_equal()
    sql = evolving.manage("n2", "sqlmigrate", "evolving", "0002").stdout
    assert "CREATE TABLE" in sql
    assert "evolving_book" in evolving.manage("n2", "inspectdb", "evolving_book").stdout
    resets = evolving.manage("n2", "sqlsequencereset", "evolving")
    assert resets.returncode == 0, resets.stderr
    evolving.manage("n3", "flush", "--no-input")
    evolving.assert_equal()
    assert worker.call("rows", "SELECT count(*) FROM evolving_book") == [[0]]
