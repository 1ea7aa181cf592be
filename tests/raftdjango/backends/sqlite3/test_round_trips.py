"""Counts the requests that each kind of work sends to the leader, and checks what replaces them.

On a follower of three, each of these requests takes one round trip.
"""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from django.db import connection, transaction
from django.db.models import F

from raftdjango.backends.node_client import work, worker_waits
from raftdjango.backends.sqlite3 import write_lock
from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.wire.application_pb2 import LockState
from raftdjango.locks import lock
from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.backend.consistency_support import _raftnode, balance, clock, node
from tests.support.backend.first_reads import READS, in_transaction
from tests.support.backend.models import Account

__all__ = ["_raftnode", "clock", "node"]
pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("_raftnode")]


class Leader:
    """Records a connection's requests, and decides whether grants are proofs."""

    def __init__(self, node) -> None:
        self.requests: list[str] = []
        self.grants_proofs = True
        self.rejections: list[LockState] = []
        """The responses to the next requests for the write lock."""
        self._node = node
        self._propose = node.client.propose

    def refresh(self, **options):
        self.requests.append("proof")
        return self._node.refresh(**options)

    def propose(self, *arguments, **options):
        self.requests.append("commit")
        return self._propose(*arguments, **options)

    def lock(self, request, **options):
        if request.rows:
            # The holder of the write lock needs no response from the leader.
            if not connection.replication.has_write_lock:
                self.requests.append("rows")
            return self._node.lock(request, **options)
        self.requests.append("lock")
        if self.rejections:
            return self.rejections.pop(0)
        if self._node.meanwhile and not self.grants_proofs:
            return LockState(granted=True)  # A replaced leader knows nothing of the latest write.
        state = self._node.lock(request, **options)
        state.is_proof = state.granted and self.grants_proofs
        return state

    def count(self, function) -> str:
        """Call a function, and return the requests that it has sent."""
        self.requests.clear()
        function()
        return " ".join(self.requests)


@pytest.fixture
def leader(node, monkeypatch):
    leader = Leader(node)
    for name in ("refresh", "propose", "lock"):
        monkeypatch.setitem(vars(node.client), name, getattr(leader, name))
    write_lock._was_proof_by_alias[connection.alias] = True
    return leader


def deposit(accounts=Account.objects):
    account = accounts.get(name="ada")
    account.balance += 1
    account.save()


def hold_named_lock():
    with lock("a name"):
        pass


def change_nothing():
    return Account.objects.filter(name="nobody").update(balance=1)


atomic = transaction.atomic()
PATHS = {
    "read, then write": (atomic(deposit), "lock commit"),
    "write": (atomic(lambda: Account.objects.create(name="eva")), "lock commit"),
    "savepoint": (atomic(atomic(deposit)), "lock commit"),
    "only reads": (atomic(balance), "lock"),
    "changes nothing": (atomic(change_nothing), "lock"),
    "IMMEDIATE": (in_transaction("IMMEDIATE", deposit), "lock commit"),
    "DEFERRED, only reads": (in_transaction("DEFERRED", balance), "proof"),
    "DEFERRED, then writes": (in_transaction("DEFERRED", deposit), "proof lock commit"),
    "select_for_update": (
        atomic(lambda: deposit(Account.objects.select_for_update())),
        "lock commit",
    ),
    "no transaction": (lambda: Account.objects.update(balance=F("balance") + 1), "commit"),
    "get_or_create": (lambda: Account.objects.get_or_create(name="eva"), "proof lock commit"),
    "update_or_create": (
        lambda: Account.objects.update_or_create(name="ada", defaults={"balance": 1}),
        "lock commit",
    ),
    "named lock": (hold_named_lock, "lock commit lock commit"),
}


@pytest.mark.parametrize("scope", [work.recognized, nullcontext], ids=["task", "script"])
@pytest.mark.parametrize(("path", "requests"), PATHS.values(), ids=PATHS)
def test_round_trips_on_a_follower_of_three(leader, scope, path, requests):
    with scope():
        assert leader.count(path) == requests


@pytest.mark.parametrize("first", [deposit, balance])
def test_a_task_needs_no_further_proof_after_its_transaction(leader, first):
    with work.recognized():
        atomic(first)()
        assert leader.count(balance) == ""


@pytest.mark.parametrize("grants_proofs", [True, False])
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_every_kind_of_read_is_current_after_exactly_one_proof(leader, node, read, grants_proofs):
    leader.grants_proofs = grants_proofs
    assert read() == 7
    is_proven_by_grant = grants_proofs and leader.requests[0] == "lock"
    assert len(node.asked) == (not is_proven_by_grant)


def test_the_proof_comes_first_for_as_long_as_grants_are_no_proofs(leader):
    balance()
    leader.grants_proofs = False
    requests = [leader.count(atomic(balance)) for _ in range(2)]
    leader.grants_proofs = True
    requests += [leader.count(atomic(balance)) for _ in range(2)]
    assert requests == ["lock proof lock", "proof lock", "proof lock", "lock"]


def test_the_first_transaction_of_a_process_gets_its_proof_first(leader):
    write_lock._was_proof_by_alias.clear()
    assert [leader.count(atomic(balance)) for _ in range(2)] == ["proof lock", "lock"]


def test_a_write_that_changes_nothing_is_confirmed_unless_its_grant_was_a_proof(leader):
    balance()
    leader.grants_proofs = False
    assert leader.count(local()(atomic(change_nothing))) == "lock proof"


def test_only_the_first_grant_of_a_transaction_replaces_its_wait(leader):
    balance()
    with transaction.atomic():
        local()(Account.objects.count)()
        yield_lock()
        assert leader.count(deposit) == "proof lock"


@pytest.mark.parametrize("mode", [None, "IMMEDIATE"])
@pytest.mark.parametrize("first", [deposit, change_nothing])
def test_a_transaction_outlasts_an_election_during_its_first_request(leader, mode, first):
    leader.rejections = [LockState(reason="No leader is known.")]
    with transaction_mode(mode) if mode else nullcontext(), transaction.atomic():
        first()
        assert leader.requests == ["lock", "proof", "lock"]
        assert not connection.replication.transaction.state.had_outage


def test_a_task_that_begins_with_a_write_pauses_in_an_outage(leader, node, clock, monkeypatch):
    def end_outage(seconds):
        node.down = False

    monkeypatch.setattr(worker_waits, "pause_limit_s", lambda: 60)
    monkeypatch.setattr(clock, "sleep", end_outage)
    node.down = True
    assert leader.count(atomic(change_nothing)) == "lock proof proof lock"


def test_a_known_outage_fails_without_a_lock_request(leader, node):
    node.down = True
    for read in (balance, atomic(balance)):
        with pytest.raises(ClusterUnavailable):
            read()
    assert leader.requests == ["proof", "proof"]


def test_a_transaction_waits_only_once_for_a_busy_lock(leader, monkeypatch, settings):
    settings.RAFTDJANGO = {"KEEP_LOCK": False}
    monkeypatch.setattr(type(connection.replication.transaction.lock), "acquire_timeout_s", 0)
    leader.rejections = [LockState(waiting=True, reason="The database is locked.")] * 2
    assert leader.count(atomic(balance)) == "lock proof"
    with pytest.raises(ClusterUnavailable, match="The database is locked"):
        atomic(change_nothing)()


@pytest.mark.parametrize("mode", [None, "IMMEDIATE"])
def test_a_transaction_does_not_rely_on_the_lock_of_a_replaced_leader(leader, mode):
    leader.grants_proofs = False
    with transaction_mode(mode) if mode else nullcontext(), transaction.atomic():
        assert balance() == 7
        assert leader.requests == ["lock", "proof", "lock"]


def test_a_query_whose_proof_fails_does_not_keep_the_lock(leader, node):
    leader.grants_proofs = False
    node.down = True
    with transaction.atomic():
        with pytest.raises(ClusterUnavailable):
            balance()
        assert not connection.replication.has_write_lock
