"""A raftnode tells its application processes which of their tables have changed."""

from __future__ import annotations

import hashlib
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftdjango import __version__
from raftdjango.backends.node_client.socket import PROTOCOL_VERSION
from raftdjango.backends.node_client.stream import ConnectionLost
from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.formats.entries import BlindDelete, Restore, WriteSet
from raftdjango.formats.wire.application_pb2 import Hello, Request
from raftdjango.node.limits import WAIT_NAMES_LENGTH_MAX, WAIT_TABLES_MAX
from raftdjango.node.link.calls import Upload
from raftdjango.node.wakeups import Wakeups
from tests.raftdjango.node.members.resyncing import resync
from tests.support.node.members import ask, change
from tests.support.node.nodes import GROUP, NOTES, command, insert, make_table, run_sql, write
from tests.support.node.replicas import add_chain
from tests.support.node.wakeups import next_changes
from tests.support.simulated_nodes.app_socket import SimulatedStream
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.extended


class Client:
    def __init__(self, wakeups: Wakeups) -> None:
        self.wakeups = wakeups
        self.responses: list[list[str]] = []

    def respond(self, response) -> None:
        self.responses.append(list(response.tables_changed.tables))

    def wait(self, *tables: str) -> None:
        self.wakeups.wait(self, Request(sequence=1, wait_for_changes={"tables": tables}))


def test_changes_between_two_requests_are_reported_in_one_response():
    wakeups = Wakeups()
    client = Client(wakeups)
    client.wait("a", "B", "c")
    for table in ("A", "b", "a", "unrelated"):
        wakeups.on_changed({table})
    assert client.responses == [["a", "b", "c"]]
    client.wait("a", "b", "c")
    client.wait("a", "b", "c")
    assert client.responses == [["a", "b", "c"], ["a", "b"]]


def test_a_request_replaces_the_previous_request_and_only_new_tables_count_as_changed():
    wakeups = Wakeups()
    client = Client(wakeups)
    client.wait("a", "b")
    client.wait("b", "c")
    client.wait("b", "c")
    wakeups.on_changed({"a"})
    assert client.responses == [["a", "b"], ["c"]]
    wakeups.forget(client)
    wakeups.on_changed({"b"})
    assert (len(client.responses), len(wakeups)) == (2, 0)


@pytest.fixture
def site(node):
    """A real raftnode with a writer, and a connection that waits for `note`, `log` and `other`."""
    client = node.client()
    make_table(client)
    version = run_sql(client, "CREATE TABLE log (text TEXT)", "CREATE TABLE other (text TEXT)")
    with closing(WakeupConnection(node.socket_path, GROUP, node.database)) as connection:
        site = SimpleNamespace(
            client=client,
            version=version,
            connection=connection,
            write=lambda body: client.propose(*command(body, client=client), timeout_s=TIMEOUT_S),
            changes=lambda: next_changes(connection, "note", "log", "other"),
        )
        assert site.changes() == {"note", "log", "other"}
        yield site


def test_a_write_wakes_only_the_waiters_of_its_table_once_it_is_visible(node, site):
    site.connection.wait_for(frozenset({"note", "log", "other"}))
    site.write(insert(site.version, 1, "a"))
    assert site.changes() == {"note"}
    assert node.rows() == [(1, "a")]


def test_a_schema_change_wakes_all_waiters(site):
    run_sql(site.client, "CREATE INDEX by_text ON note (text)")
    assert site.changes() == {"note", "log", "other"}


def test_the_rows_that_a_foreign_key_action_deletes_are_reported(node, site):
    version = run_sql(
        site.client,
        "DROP TABLE log",
        "CREATE TABLE log (id INTEGER PRIMARY KEY, note_id REFERENCES note ON DELETE CASCADE)",
        "INSERT INTO note VALUES (1, 'a')",
        "INSERT INTO log VALUES (1, 1)",
    )
    assert site.changes() == {"note", "log", "other"}
    site.write(WriteSet(version, (BlindDelete(NOTES, ((1,),)),)))
    assert site.changes() == {"note", "log"}
    assert node.rows("SELECT * FROM log") == []


@pytest.mark.parametrize(
    "tables",
    [[str(number) for number in range(WAIT_TABLES_MAX + 1)], ["a" * (WAIT_NAMES_LENGTH_MAX + 1)]],
    ids=["many", "long"],
)
def test_an_oversized_request_is_rejected(site, tables):
    with pytest.raises(ConnectionLost):
        next_changes(site.connection, *tables)


def test_a_closed_connection_is_forgotten(node, site):
    wakeups = node._node.groups[GROUP].context.wakeups
    assert len(wakeups) == 1
    site.connection.close()
    wait_until(lambda: not len(wakeups), "the raftnode to forget the connection")


class SimulatedWaiter:
    """A connection to a simulated node that waits for a table that no entry writes to."""

    def __init__(self, cluster, name: str) -> None:
        self._cluster = cluster
        self.stream = SimulatedStream(cluster.settings(name).socket_path(GROUP), TIMEOUT_S)
        database = str(cluster.database(name))
        hello = Hello(version=PROTOCOL_VERSION, group=GROUP, database=database, release=__version__)
        self._round_trip(Request(hello=hello))
        assert self.changes() == ["unwritten"]

    def _round_trip(self, request: Request):
        return self.stream.round_trip(request, self._cluster.now + TIMEOUT_S)

    def changes(self) -> list[str]:
        response = self._round_trip(Request(wait_for_changes={"tables": ["unwritten"]}))
        return list(response.tables_changed.tables)


def test_a_restore_wakes_all_waiters_on_members_and_replicas(cluster, tmp_path):
    add_chain(cluster, "n1", "r1")
    waiters = [SimulatedWaiter(cluster, name) for name in ("n1", "r1")]
    with closing(sqlite3.connect(tmp_path / "new")) as new:
        new.execute("CREATE TABLE restored AS SELECT 1")
    data = (tmp_path / "new").read_bytes()
    digest = hashlib.sha256(data).digest()
    upload = Upload(until_ms=2**62, name=b"", digest=digest, size=len(data), offset=0, data=data)
    for name in cluster.names:
        ask(cluster, name, upload, through="n2" if name == "n1" else "n1")
    change(cluster, "n1", Restore(digest))
    for name, waiter in zip(("n1", "r1"), waiters, strict=True):
        assert waiter.changes() == ["unwritten"]
        assert cluster.rows(name, "SELECT * FROM restored") == [(1,)]


def test_a_replica_wakes_all_waiters_after_a_resync(cluster):
    add_chain(cluster, "n1", "r1")
    write(cluster, cluster.client("r1"), 1)
    waiter = SimulatedWaiter(cluster, "r1")
    with closing(sqlite3.connect(cluster.database("r1"))) as shell, shell:
        shell.execute("UPDATE note SET text = 'tampered'")
    write(cluster, cluster.client("n1"), 2)
    assert waiter.changes() == ["unwritten"]
    assert cluster.rows("r1") == cluster.rows("n1")


def test_a_member_disconnects_its_waiters_for_a_resync(cluster):
    waiter = SimulatedWaiter(cluster, "n2")
    resync(cluster)
    wait_until(lambda: not waiter.stream.is_open, "the connection to close")
