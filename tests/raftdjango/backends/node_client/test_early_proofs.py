"""A request asks for its proofs in advance, and never uses one that it asked for too early."""

from __future__ import annotations

import time

import pytest

from raftdjango.backends.node_client import early_proofs, outages
from raftdjango.backends.node_client.early_proofs import SECTIONS_MAX, EarlyProofs
from raftdjango.exceptions import ClusterUnavailable

DATABASES = ("default", "other")


class Raftnode:
    """Stands in for `SocketClient`, and records the requests that are in flight."""

    def __init__(self):
        self.asked = []
        self.open_clients = set()
        self.is_down = False

    def client(self, alias, *, pooled):
        raftnode = self

        class Client:
            def begin_refresh(self, **options):
                raftnode.asked.append(alias)
                raftnode.open_clients.add(self)
                self.index = len(raftnode.asked)

            def finish_refresh(self, deadline):
                if raftnode.is_down:
                    raise ClusterUnavailable("There is no leader.")
                return self.index

            def close(self):
                raftnode.open_clients.remove(self)

        return Client()


@pytest.fixture
def raftnode(monkeypatch):
    raftnode = Raftnode()
    monkeypatch.setattr(early_proofs, "SocketClient", raftnode.client)
    monkeypatch.setattr(early_proofs, "_expectations", {})
    monkeypatch.setattr(outages, "_failed_at", {})
    yield raftnode
    assert not raftnode.open_clients


def visit(path, aliases=DATABASES, *, is_blocked=False):
    """Return whether each database had an early proof."""
    proofs = EarlyProofs("GET", path)
    moment = time.monotonic()
    proofs.on_arrival()
    if is_blocked:
        moment = time.monotonic()
    results = []
    for alias in aliases:
        proofs.record_need(alias, is_prompt=not is_blocked)
        proof = proofs.take(alias, moment)
        assert proof is None or proof.requested_at > moment
        results.append(proof is not None)
    proofs.finish()
    return results


def test_a_request_asks_for_what_the_last_one_in_its_section_has_read(raftnode):
    assert visit("/shop/1") == [False, False]
    assert visit("/static/site.css", []) == []
    assert raftnode.asked == []
    assert visit("/shop/2") == [True, True]
    assert sorted(raftnode.asked) == list(DATABASES)


def test_a_section_that_stops_reading_stops_asking(raftnode):
    visit("/shop/1")
    visit("/shop/2", [])
    raftnode.asked.clear()
    visit("/shop/3", [])
    assert raftnode.asked == []


def test_a_blocked_request_discards_its_proofs_and_asks_for_the_others_at_once(raftnode):
    visit("/shop/1")
    assert visit("/shop/2", is_blocked=True) == [False, True]
    raftnode.asked.clear()
    assert visit("/shop/3", is_blocked=True) == [False, True]
    assert raftnode.asked == ["other"]


def test_a_failed_proof_is_left_to_the_ordinary_wait(raftnode):
    visit("/shop/1")
    raftnode.is_down = True
    assert visit("/shop/2") == [False, False]


def test_nothing_is_asked_in_advance_during_an_outage(raftnode):
    visit("/shop/1")
    outages.record_failure("default")
    assert visit("/shop/2") == [False, True]


def test_visitors_cannot_make_a_process_remember_many_sections(raftnode):
    for number in range(2 * SECTIONS_MAX):
        visit(f"/{number}")
    assert len(early_proofs._expectations) <= SECTIONS_MAX
