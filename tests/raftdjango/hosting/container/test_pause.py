"""A restore commits only while all containers are stopped, and they resume only when that is safe."""

import sqlite3
from contextlib import closing

import pytest
from django.db import connection

from raftdjango.backends.node_client import kept_connections
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.hosting.container import pause, records
from raftdjango.hosting.container.pause import Follower, Level, Requester
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.outcome import Outcome

pytestmark = pytest.mark.django_db(transaction=True)


class Site:
    """One container, which follows the request whenever the restore waits."""

    def __init__(self):
        self.follower = Follower()
        self.running = Level.ALL
        self.now_ms = 1_000_000
        self.versions = {"default": 1, "files": 1}
        self.polls = 0

    def poll(self, seconds):
        self.polls += 1
        self.now_ms += int(1000 * seconds)
        if request := self.follower.find_request():
            self.follower.answer(request, self.running)
            # Stopping takes longer than one poll.
            self.running = min(self.running, Level(request["level"]))

    def begin_restore(self, *other_nodes):
        requester = Requester(["n1", *other_nodes], stop_timeout_s=10)
        requester.stop_workers()
        assert self.running <= Level.WEB
        requester.stop_web_servers(dict(self.versions))
        assert self.running is Level.NOTHING
        return requester


@pytest.fixture
def site(settings, tmp_path, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    site = Site()
    clock = {"sleep": site.poll, "monotonic": lambda: site.now_ms / 1000}
    monkeypatch.setattr(pause, "time", type("Clock", (), clock))
    monkeypatch.setattr(pause, "_now_ms", lambda: site.now_ms)
    monkeypatch.setattr(Requester, "_keep_renewing", lambda self: None)
    monkeypatch.setattr(pause.outcome, "read_versions", lambda *_: site.versions)
    yield site
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE IF EXISTS raft_container")


@pytest.mark.parametrize(
    ("answers_s", "task_ends_s", "nodes", "expected_s"),
    [
        pytest.param((0, 999), 8, ["n1"], 8, id="a running task"),
        pytest.param((0, 999), 70, ["n1"], 70, id="a task that outlasts a lease"),
        pytest.param((20, 999), 22, ["n1"], 22, id="a container that is silent at first"),
        pytest.param((0, 999), 0, ["n1", "n2"], 30, id="a node that is down"),
        pytest.param((0, 12), 999, ["n1"], 40, id="a container that dies during its task"),
    ],
)
def test_a_cutover_waits_until_each_task_or_lease_has_ended(
    site, monkeypatch, answers_s, task_ends_s, nodes, expected_s
):
    def poll(seconds):
        site.polls += 1
        site.now_ms += 1000
        if site.polls % pause.RENEW_INTERVAL_S == 0:
            requester._renew()
        if answers_s[0] <= site.polls <= answers_s[1]:
            site.follower.answer_cutover(Level.ALL if site.polls < task_ends_s else Level.WEB)

    monkeypatch.setattr(pause.time, "sleep", poll)
    requester = Requester(nodes, stop_timeout_s=60, is_for_cutover=True)
    requester.stop_workers()
    assert site.polls == expected_s
    requester.end(has_succeeded=True)
    assert site.follower.find_request() is None


def test_a_cutover_that_cannot_renew_its_request_does_not_take_silence_for_death(site):
    with pytest.raises(ClusterUnavailable, match="will be tried again"):
        Requester(["n1", "n2"], stop_timeout_s=60, is_for_cutover=True).stop_workers()


def test_a_starting_or_stopping_container_does_not_answer_a_restore(site, monkeypatch):
    def poll(seconds):
        site.now_ms += 5000
        site.follower.answer_cutover(Level.NOTHING)

    monkeypatch.setattr(pause.time, "sleep", poll)
    with pytest.raises(OperationAborted, match="no container has answered"):
        Requester(["n1"], stop_timeout_s=10).stop_workers()


def test_a_partly_restored_site_stays_stopped_even_in_a_new_container(site):
    site.begin_restore()
    site.versions["default"] += 1
    records.delete("")  # The restored database has no request.
    assert site.follower.find_request() is None
    assert site.follower.find_outcome() is Outcome.INCOMPLETE

    site.follower = Follower()
    assert site.follower.is_undecided
    # A second attempt that changes nothing does not make the site whole.
    site.begin_restore().end(has_succeeded=True)
    assert site.follower.find_outcome() is Outcome.INCOMPLETE

    site.begin_restore()
    site.versions = {alias: version + 1 for alias, version in site.versions.items()}
    assert site.follower.find_outcome() is Outcome.RESTORED
    assert not Follower().is_undecided
    assert site.follower.find_request() is None, "an undo would bring back that request"


def test_the_site_waits_for_a_failed_commit_until_the_lease_has_expired(site):
    site.begin_restore().end(has_succeeded=False)
    assert site.follower.find_request()
    with pytest.raises(OperationAborted, match="another restore or a migration"):
        site.begin_restore()
    site.now_ms += pause.LEASE_MS
    assert site.follower.find_request() is None
    assert site.follower.find_outcome() is Outcome.UNCHANGED
    site.begin_restore()


def test_a_restore_that_has_lost_its_lease_does_not_commit(site):
    requester = Requester(["n1"], stop_timeout_s=10)
    requester.stop_workers()
    site.now_ms += pause.LEASE_MS
    with pytest.raises(OperationAborted, match="the site has resumed"):
        requester.stop_web_servers(site.versions)


def test_a_silent_node_must_be_skipped(site):
    requester = Requester(["n1", "n2"], stop_timeout_s=10)
    with pytest.raises(OperationAborted, match=r"add: --skip n2$"):
        requester.stop_workers()
    requester.end(has_succeeded=False)
    site.begin_restore()


def test_a_container_that_runs_nothing_still_confirms_the_second_request(site):
    site.running = Level.NOTHING
    site.begin_restore()
    assert Follower().is_undecided


def test_the_records_do_not_count_as_a_site(site, settings, tmp_path, monkeypatch):
    path = tmp_path / "empty.sqlite3"
    monkeypatch.setattr(kept_connections, "database_path", lambda alias: path)
    assert not records.has_site()
    with closing(sqlite3.connect(path)) as database:
        database.execute(records.CREATE_CONTAINER_TABLE)
        assert not records.has_site()
        database.execute("CREATE TABLE django_migrations (id)")
        assert records.has_site()
