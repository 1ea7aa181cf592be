"""Simulates a rush on virtual time: random visitors, the gates of a site, and one write lock."""

import heapq
import itertools
import random
from collections import deque

import pytest

from raftdjango.backends.sqlite3.lock_queue import REQUESTERS_MAX
from raftdjango.middleware.admission.gate import Overloaded, RequestGate
from raftdjango.node.write_lock.node import RESEND_INTERVAL_S
from tests.raftdjango.middleware.admission.tickets import arrive, grant_lock

VISITOR_TIMEOUT_S = 30


class Site:
    def __init__(self, clock, *, capacity, processes, seed=1):
        self.clock = clock
        self.capacity = capacity
        self.random = random.Random(seed)
        self.waiters = {RequestGate(1, timeout_s=35): deque() for _ in range(processes)}
        self.queued = set()
        self.leader_queue = deque()
        self.holder = None
        self.stall_s = 0
        self.has_committed = False
        self.latencies = []
        self.rejected = 0
        self._events = []
        self._numbers = itertools.count()

    def after(self, delay_s, function, *args):
        event = self.clock.now + delay_s, next(self._numbers), function, args
        heapq.heappush(self._events, event)

    def run(self, load, seconds=60):
        for _ in range(int(load * self.capacity * seconds)):
            self.after(self.random.uniform(0, seconds), self.visit)
        self.after(0, self.poll_leader)
        while self._events:
            self.clock.now, _, function, args = heapq.heappop(self._events)
            function(*args)
        assert not any(gate.write_count for gate in self.waiters)

    def visit(self):
        gate = self.random.choice(list(self.waiters))
        try:
            ticket = arrive(gate, wake=lambda: self.after(0, lambda: self.poll(ticket)))
        except Overloaded:
            self.rejected += 1
        else:
            self.queued.add(ticket)
            self.poll(ticket)

    def poll(self, ticket):
        if ticket not in self.queued:
            return
        try:
            delay_s = ticket.gate.poll(ticket)
        except Overloaded:
            self.rejected += 1
            self.queued.remove(ticket)
            self.finish(ticket)
            return
        if delay_s is None:
            self.queued.remove(ticket)
            self.request_lock(ticket)
        else:
            self.after(delay_s, self.poll, ticket)

    def request_lock(self, ticket):
        ticket.gate.begin_wait(ticket, "default")
        self.waiters[ticket.gate].append(ticket)
        if len(self.waiters[ticket.gate]) <= REQUESTERS_MAX:
            self.leader_queue.append(ticket)
        self.grant()

    def grant(self):
        if self.holder or not self.leader_queue:
            return
        self.holder = self.leader_queue.popleft()
        gate = self.holder.gate
        self.waiters[gate].popleft()
        if len(self.waiters[gate]) >= REQUESTERS_MAX:
            self.leader_queue.append(self.waiters[gate][REQUESTERS_MAX - 1])
        grant_lock(self.holder)
        self.after(self.random.uniform(0.5, 1.5) / self.capacity + self.stall_s, self.commit)
        self.stall_s = 0

    def commit(self):
        with self.holder.waiting("default"):
            self.has_committed = True
        self.finish(self.holder)
        self.holder = None
        self.grant()

    def finish(self, ticket):
        ticket.gate.leave(ticket)
        self.latencies.append(self.clock.now - ticket.arrived_at)

    def poll_leader(self):
        if self.has_committed:
            # The raftnode knows the usual hold time after two commits.
            hold_s = 1 / self.capacity if len(self.latencies) >= 2 else 0
            for ticket in self.leader_queue:
                ticket.on_progress(hold_s * sum(map(len, self.waiters.values())))
        self.has_committed = False
        if self._events:
            self.after(RESEND_INTERVAL_S, self.poll_leader)


@pytest.mark.parametrize("load", [2, 5])
@pytest.mark.parametrize(("capacity", "processes"), [(20, 12), (20, 1), (4, 12), (1, 3)])
def test_a_rush_uses_the_whole_capacity_and_answers_every_visitor(clock, capacity, processes, load):
    site = Site(clock, capacity=capacity, processes=processes)
    site.run(load)
    assert len(site.latencies) >= 60 * capacity
    assert max(site.latencies) < VISITOR_TIMEOUT_S


def test_the_raftnodes_estimate_protects_a_site_whose_processes_see_few_commits(clock):
    site = Site(clock, capacity=1, processes=12)
    site.run(5)
    # Half a minute of work can reach one process before two commits have revealed the pace.
    too_late = [latency for latency in site.latencies if latency >= VISITOR_TIMEOUT_S]
    assert len(too_late) < 0.1 * len(site.latencies)


@pytest.mark.parametrize("stall_s", [0, 2, 6, 12])
@pytest.mark.parametrize(("capacity", "processes"), [(20, 12), (20, 1), (4, 12)])
def test_a_stall_rejects_nobody(clock, capacity, processes, stall_s):
    site = Site(clock, capacity=capacity, processes=processes)
    site.after(5, setattr, site, "stall_s", stall_s)
    site.run(0.7, seconds=40)
    assert site.rejected == 0
    assert stall_s < max(site.latencies) < VISITOR_TIMEOUT_S


def test_every_visitor_gets_an_answer_if_the_site_slows_down_in_a_rush(clock):
    site = Site(clock, capacity=20, processes=12)
    site.after(20, setattr, site, "capacity", 7)
    site.run(2)
    assert max(site.latencies) < VISITOR_TIMEOUT_S


def test_the_backlog_of_a_cutover_is_served(clock):
    site = Site(clock, capacity=20, processes=12)
    site.run(20, seconds=1)
    assert site.rejected == 0
    assert max(site.latencies) < VISITOR_TIMEOUT_S
