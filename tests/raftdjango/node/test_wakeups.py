"""A raftnode tells its application processes which of their tables have changed."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace

import pytest

from raftdjango.client.stream import ConnectionLost
from raftdjango.client.wakeups import WakeupConnection
from raftdjango.entries import Insert, WriteSet
from raftdjango.node.limits import WAIT_NAMES_LENGTH_MAX, WAIT_TABLES_MAX
from raftdjango.node.wakeups import Wakeups
from raftdjango.wire.application_pb2 import Request
from tests.support.node.nodes import GROUP, NOTES, command, insert, make_table, run_sql
from tests.support.node.wakeups import next_changes
from tests.support.waiting import TIMEOUT_S, wait_until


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


def test_schema_changes_and_triggers_are_reported(node, site):
    trigger = "CREATE TRIGGER copy AFTER INSERT ON note BEGIN INSERT INTO Log VALUES ('a'); END"
    version = run_sql(site.client, trigger)
    assert site.changes() == {"note", "log", "other"}
    site.write(WriteSet(version, (Insert(NOTES, (1, "a")),)))
    assert site.changes() == {"note", "log"}
    assert node.rows("SELECT * FROM log") == [("a",)]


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
