"""`on_table_change()` calls back when the raftnode pushes a change, and polls if it cannot."""

from __future__ import annotations

import os
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from django.db import connection, connections

from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.events import wakeups
from raftdjango.events.wakeups import TablePoller, on_table_change
from tests.support.backend.models import Account, Tag
from tests.support.node.nodes import GROUP, command, insert, make_table
from tests.support.node.one_node import OneNode
from tests.support.node.wakeups import NEVER_S, own_dispatcher
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]

TAGS = Tag._meta.db_table
ACCOUNTS = Account._meta.db_table


class Calls(ExitStack):
    """Counts the callbacks for each table."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()

    def listen(self, table: str, *, first_calls: int = 1) -> None:
        """Listen to a table, and wait for the initial callbacks from the poll and the raftnode."""
        self.enter_context(on_table_change("default", [table], lambda: self.counts.update([table])))
        wait_until(lambda: self.counts[table] >= first_calls, "the first calls")

    def expect(self, table: str, write) -> None:
        before = self.counts[table]
        write()
        wait_until(lambda: self.counts[table] > before, f"a call for {table}")


@pytest.fixture
def calls():
    with own_dispatcher(), Calls() as calls:
        yield calls


@pytest.fixture
def node(monkeypatch):
    """A raftnode that pushes the changes to its own file. Polls still read the test database."""
    with OneNode() as node:
        node.version = make_table(node.client())
        monkeypatch.setattr(
            wakeups, "_connect", lambda _: WakeupConnection(node.socket_path, GROUP, node.database)
        )
        yield node


@pytest.fixture
def no_polls(monkeypatch):
    monkeypatch.setattr(TablePoller, "poll", lambda self, tables: set())


def write_note(node: OneNode) -> None:
    client = node.client()
    note = insert(node.version, len(node.rows()) + 1, "text")
    client.propose(*command(note, client=client), timeout_s=TIMEOUT_S)


def create_tag() -> None:
    Tag.objects.create(slug=str(Tag.objects.count()))


def test_a_pushed_change_calls_only_the_listeners_of_its_table(node, no_polls, calls):
    calls.listen("unrelated")
    calls.listen("Note")
    for _ in range(3):
        calls.expect("Note", lambda: write_note(node))
    assert calls.counts == {"Note": 4, "unrelated": 1}


def test_a_change_before_the_raftnode_hears_of_the_table_is_not_missed(node, no_polls, calls):
    calls.listen("other")
    is_stalled = threading.Event()
    may_continue = threading.Event()

    def stall() -> None:
        is_stalled.set()
        may_continue.wait(TIMEOUT_S)

    with on_table_change("default", ["stalling"], stall):
        assert is_stalled.wait(TIMEOUT_S)
        calls.listen("note", first_calls=0)
        write_note(node)
        calls.expect("note", may_continue.set)


def test_pushing_resumes_after_a_restart_and_polling_fills_the_gap(
    node, calls, monkeypatch, caplog
):
    monkeypatch.setattr(wakeups, "SLOW_POLL_INTERVAL_S", NEVER_S)
    monkeypatch.setattr(wakeups, "RECONNECT_INTERVAL_S", 0.02)
    calls.listen(TAGS, first_calls=2)
    calls.listen("note", first_calls=2)
    node.kill()
    calls.expect(TAGS, create_tag)
    calls.expect("note", node.start)
    calls.expect("note", lambda: write_note(node))
    assert not [record for record in caplog.records if record.name == "raftdjango"]


def test_the_slow_poll_finds_a_change_that_was_not_pushed(node, calls, monkeypatch):
    monkeypatch.setattr(wakeups, "POLL_INTERVAL_S", NEVER_S)
    monkeypatch.setattr(wakeups, "SLOW_POLL_INTERVAL_S", 0.01)
    calls.listen(TAGS, first_calls=2)
    calls.expect(TAGS, create_tag)


def test_a_poll_reports_changed_tables_schema_changes_and_the_targets_of_triggers():
    poller = TablePoller("default")
    tables = frozenset({TAGS, ACCOUNTS, "unrelated"})
    Account.objects.create()

    def poll() -> set[str]:
        return pool.submit(poller.poll, tables).result()  # The thread has its own connection.

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack, connection.cursor() as cursor:
        stack.callback(pool.submit, connections.close_all)
        assert [poll(), poll()] == [tables, set()]
        create_tag()
        assert [poll(), poll()] == [{TAGS}, set()]
        cursor.execute(
            f"CREATE TRIGGER pay AFTER INSERT ON {TAGS}"
            f" BEGIN UPDATE {ACCOUNTS} SET balance = 1; END"
        )
        stack.callback(connection.cursor().execute, "DROP TRIGGER pay")
        assert poll() == tables
        create_tag()
        assert poll() == {TAGS, ACCOUNTS}


def test_a_poll_reports_the_targets_of_a_trigger_that_ignores_its_row():
    poller = TablePoller("default")
    tables = frozenset({ACCOUNTS, "unrelated"})
    create_tag()
    Account.objects.create()
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack, connection.cursor() as cursor:
        stack.callback(pool.submit, connections.close_all)
        cursor.execute(
            f"CREATE TRIGGER keep BEFORE DELETE ON {TAGS}"
            f" BEGIN UPDATE {ACCOUNTS} SET balance = 7; SELECT RAISE(IGNORE); END"
        )
        stack.callback(connection.cursor().execute, "DROP TRIGGER keep")
        assert pool.submit(poller.poll, tables).result() == tables
        cursor.execute(f"DELETE FROM {TAGS}")
        assert Account.objects.get().balance == 7
        assert pool.submit(poller.poll, tables).result() == {ACCOUNTS}


@pytest.mark.django_db
def test_a_write_inside_a_test_case_calls_back(calls):
    calls.listen(TAGS)
    calls.expect(TAGS, create_tag)


def test_a_failing_callback_does_not_affect_other_listeners(calls, caplog):
    with on_table_change("default", [TAGS], lambda: 1 / 0):
        calls.listen(TAGS, first_calls=0)
        calls.expect(TAGS, create_tag)
        wait_until(lambda: "ZeroDivisionError" in caplog.text, "the error to be logged")
        calls.expect(TAGS, create_tag)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_gets_its_own_calls_and_the_parent_keeps_its_calls(node, no_polls, calls):
    calls.listen("note")
    pid = os.fork()
    if not pid:
        was_called = threading.Event()
        try:
            with on_table_change("default", ["note"], was_called.set):
                was_called.wait(TIMEOUT_S)
        finally:
            os._exit(0 if was_called.is_set() and calls.counts["note"] == 1 else 1)
    assert os.waitpid(pid, 0)[1] == 0
    calls.expect("note", lambda: write_note(node))
