"""A long migration is recorded exactly once. Meanwhile, writes wait and reads continue."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator

import pytest
import requests

from tests.support.harness import STEADY, Cluster, Worker, WorkerError, dump
from tests.support.waiting import wait_until
from tests.system.cluster.growing.gate import APPLIER, WORKER, Gate

DJANGO_SETTINGS = "tests.system.cluster.growing.settings"
SHORT_TIMEOUT_S = 3
SHORT_LEASE_MS = 1500


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("growing")
    with Cluster(
        directory, COMMIT_TIMEOUT_S=30, django_settings=DJANGO_SETTINGS, **STEADY
    ) as cluster:
        cluster.start()
        cluster.leader()
        for arguments in (("project", "--run-syncdb"), ("raftdjango",)):
            done = cluster.manage("n1", "migrate", *arguments)
            assert done.returncode == 0, done.stderr
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def cluster(running: Cluster) -> Iterator[Cluster]:
    """The module's cluster, with only the first migration applied.

    Its databases must be equal after the test.
    """
    running.worker("n1").call("migrate", "0001")
    running.settle()
    yield running
    for gate in gates(running, APPLIER) + gates(running, WORKER):
        gate.open()
    running.dismiss_workers()
    running.assert_equal()


def gates(cluster: Cluster, who: str) -> list[Gate]:
    return [Gate(cluster.directory / name, who) for name in cluster.names]


def hold_appliers(cluster: Cluster, migrating: Worker, *arguments: object) -> list[Gate]:
    """Begin a migration, and return when all appliers are in the middle of its entry."""
    held = gates(cluster, APPLIER)
    for gate in held:
        gate.close()
    migrating.begin("migrate", *arguments)
    wait_until(lambda: all(gate.reached.exists() for gate in held), "the appliers at the entry")
    return held


def impatient_worker(cluster: Cluster, name: str) -> Worker:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(cluster.settings, "COMMIT_TIMEOUT_S", SHORT_TIMEOUT_S)
        return cluster.worker(name)


def outlast_the_timeout(cluster: Cluster, name: str) -> None:
    def seconds() -> int:
        return (cluster.status(name).get("long_entry") or {}).get("seconds", 0)

    wait_until(lambda: seconds() > SHORT_TIMEOUT_S + 1, "an entry that outlasts the timeout")


def assert_second_migration(cluster: Cluster, *, is_applied: bool) -> None:
    """Assert that all nodes have the migration's column and its record, or neither."""
    cluster.assert_equal()
    tables = dump(cluster.database("n1"))
    assert ("customer_id" in str(tables["sqlite_master"])) is is_applied
    assert str(tables["django_migrations"]).count("0002_customer") == is_applied


def test_migrate_and_all_kinds_of_writers_wait_for_the_appliers(
    cluster: Cluster, case: str
) -> None:
    scripts = ("write_blindly", "write_in_transaction", "write_under_named_lock")
    writers = {
        f"{case} {script} {name}": (impatient_worker(cluster, name), script)
        for name in cluster.names
        for script in scripts
    }
    readers = [cluster.worker(name) for name in cluster.names]
    migrating = impatient_worker(cluster, "n1")
    *quick, slow = hold_appliers(cluster, migrating, "0002")
    for item, (writer, script) in writers.items():
        writer.begin(script, item)
    outlast_the_timeout(cluster, "n1")

    for name, reader in zip(cluster.names, readers, strict=True):
        assert reader.call("read_in_transaction") == 1
        assert requests.get(f"{cluster.urls[name]}/raft/v1/health/ready", timeout=60).ok
    # This process's only proof has skipped the migration, so it satisfies no explicit level.
    for level in (["bounded", 3600], ["linearizable"]):
        with pytest.raises(WorkerError, match="could not serve a consistent read"):
            readers[1].call("read_at_level", *level)
    with pytest.raises(WorkerError, match="ClusterUnavailable: Nothing was written"):
        readers[0].call("write_or_give_up", f"{case} given up")
    assert not any(writer.has_answered for writer, _ in writers.values())

    for gate in quick:
        gate.open()
    wait_until(lambda: cluster.status("n1").get("migrating_members") == ["n3"], "only n3 to lag")
    assert readers[2].call("read_in_transaction") == 1
    slow.open()
    shown = (
        r"\n +\d+ s: waiting for the nodes to apply it\n  Applying growing.0002_customer... OK\n"
    )
    assert re.search(shown, migrating.result())
    for writer, _ in writers.values():
        writer.result()
    assert_second_migration(cluster, is_applied=True)
    written = readers[2].call("rows", f"SELECT name FROM project_item WHERE name LIKE '{case}%'")
    assert sorted(name for (name,) in written) == sorted(writers)


def test_migration_completes_if_migrate_is_killed_while_it_is_applied(cluster: Cluster) -> None:
    """A second `migrate` that starts in the meantime finds nothing to do.

    This is tested for both applying and unapplying the migration.
    """
    for target in ("0002", "0001"):
        killed = cluster.worker("n1")
        second = cluster.worker("n2")
        held = hold_appliers(cluster, killed, target, SHORT_LEASE_MS)
        killed.kill()
        second.begin("migrate", target)
        for gate in held:
            gate.open()
        assert "No migrations to apply" in second.result()
        assert_second_migration(cluster, is_applied=target == "0002")


def test_migration_is_rolled_back_if_migrate_is_killed_before_commit(cluster: Cluster) -> None:
    gate = gates(cluster, WORKER)[0]
    killed = cluster.worker("n1")
    gate.close()
    killed.begin("migrate", "0002", SHORT_LEASE_MS)
    wait_until(gate.reached.exists, "the migration in its worker")
    killed.kill()
    assert_second_migration(cluster, is_applied=False)
    assert "0002_customer... OK" in cluster.worker("n2").call("migrate", "0002")
    assert_second_migration(cluster, is_applied=True)


def test_migration_completes_if_raftnode_is_killed_before_commit(cluster: Cluster) -> None:
    name = cluster.followers()[0]
    gate = Gate(cluster.directory / name, WORKER)
    migrating = cluster.worker(name)
    gate.close()
    migrating.begin("migrate", "0002")
    wait_until(gate.reached.exists, "the migration in its worker")
    cluster.kill(name)
    cluster.worker(cluster.leader(*set(cluster.names) - {name})).call("write_blindly", "between")
    cluster.start(name)
    cluster.await_status(name)
    gate.open()
    assert "0002_customer... OK" in migrating.result()
    assert_second_migration(cluster, is_applied=True)


def test_migrate_survives_a_restart_of_its_raftnode_on_the_leader(cluster: Cluster) -> None:
    leader = cluster.leader()
    migrating = cluster.worker(leader)
    held = hold_appliers(cluster, migrating, "0002")
    migrating.signal(signal.SIGSTOP)
    cluster.kill(leader)
    cluster.start(leader)
    # The node now rejects new writes, but it must accept this proposal, which may already be in its
    # log.
    wait_until(lambda: cluster.status(leader).get("long_entry"), "the entry a second time")
    migrating.signal(signal.SIGCONT)
    wait_until(lambda: cluster.await_status(leader)["queues"]["proposals"], "the proposal again")
    for gate in held:
        gate.open()
    assert "0002_customer... OK" in migrating.result()
    assert_second_migration(cluster, is_applied=True)


def test_migrate_reports_an_uncertain_outcome_if_its_raftnode_stays_down(cluster: Cluster) -> None:
    away = cluster.followers()[0]
    migrating = impatient_worker(cluster, away)
    held = hold_appliers(cluster, migrating, "0002", SHORT_LEASE_MS)
    cluster.kill(away)
    with pytest.raises(
        WorkerError, match=r"CommandError: .*No raftnode is listening.*\n.*may still be committed"
    ):
        migrating.result()
    for gate in held:
        gate.open()
    cluster.start(away)
    assert "No migrations to apply" in cluster.worker(away).call("migrate", "0002")
    assert_second_migration(cluster, is_applied=True)


def test_users_log_in_while_a_slow_migration_saves_them(cluster: Cluster) -> None:
    migrating = cluster.worker("n1")
    gate = gates(cluster, WORKER)[0]
    users = [cluster.worker(name) for name in cluster.names]
    migrating.call("migrate", "0002")
    migrating.call("create_users", 200)
    cluster.assert_equal()
    gate.close()
    migrating.begin("migrate", "0003")
    wait_until(gate.reached.exists, "the migration half way")
    for user, number in zip(users, (0, 100, 199), strict=True):
        user.begin("log_in", f"user {number}")
    leader = cluster.leader()
    wait_until(lambda: cluster.await_status(leader)["turns"]["waiting"] == 4, "all in the queue")
    gate.open()
    assert "it will be retried" not in migrating.result()
    for user in users:
        user.result()
    counts = "SELECT count(last_login), sum(first_name LIKE 'User %') FROM auth_user"
    cluster.assert_equal()
    assert migrating.call("rows", counts) == [[3, 200]]


@pytest.mark.slow
def test_table_larger_than_the_entry_limit_is_migrated_in_bounded_memory(tmp_path) -> None:
    settings = {"COMMIT_TIMEOUT_S": 30, "TRANSACTION_BYTES_MAX": 2**23}
    with Cluster(tmp_path, size=1, django_settings=DJANGO_SETTINGS, **settings) as cluster:
        cluster.start()
        worker = cluster.worker(cluster.leader())
        worker.call("migrate", "0003")
        worker.call(
            "rows",
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000) "
            "INSERT INTO growing_order (text) SELECT '' FROM n",
        )
        assert cluster.worker("n1").call("growth_of_memory", "0004") < 30
        sizes = "SELECT count(*) FROM growing_order WHERE length(text) > 4000"
        assert worker.call("rows", sizes) == [[10_000]]
        assert "Another program" not in cluster.log_of("n1")
        cluster.lose_database("n1")  # Delete the database, which is larger than 100 MB.
