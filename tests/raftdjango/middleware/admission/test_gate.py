"""Tests of the gate's rules, one request at a time."""

from unittest import mock

import pytest

from raftdjango.backends.node_client.callers import current_caller
from raftdjango.middleware.admission import gate as limits
from raftdjango.middleware.admission import slots
from raftdjango.middleware.admission.gate import Overloaded, RequestGate
from raftdjango.middleware.admission.lanes import WAITING_READS_MAX, WAITING_WRITES_MAX, Kind
from tests.raftdjango.middleware.admission.tickets import (
    arrive,
    grant_lock,
    has_started,
    start_waiting,
)


@pytest.fixture
def gate(clock):
    return RequestGate(1, timeout_s=35)


def fill(gate, kind=Kind.WRITE, **options):
    return [start_waiting(gate, kind, **options) for _ in range(WAITING_WRITES_MAX)]


def commit_elsewhere(clock, waiter, seconds):
    for _ in range(4 * seconds):
        clock.now += 0.25
        waiter.on_progress(0)


@pytest.mark.parametrize("slot_count", [1, 2])
def test_a_view_gives_up_its_slot_as_soon_as_it_waits(clock, slot_count):
    gate = RequestGate(slot_count, timeout_s=35)
    writes = [arrive(gate) for _ in range(slot_count)]
    read = arrive(gate, Kind.READ)
    assert not has_started(read)
    read.wake.reset_mock()
    with writes[0].waiting("default"):
        assert read.wake.called
        assert has_started(read)


def test_no_view_starts_while_the_lock_holder_runs(clock):
    gate = RequestGate(2, timeout_s=35)
    holder = start_waiting(gate)
    grant_lock(holder)
    read = arrive(gate, Kind.READ)
    assert not has_started(read)
    with holder.waiting("default"):
        assert has_started(read)


def test_a_lock_holder_that_sleeps_does_not_block_reads(gate, clock):
    grant_lock(start_waiting(gate))
    read = arrive(gate, Kind.READ)
    for _ in range(3):
        clock.now += gate.poll(read) or 0
    assert has_started(read)


def test_reads_overtake_the_writes_that_stay_in_their_lane(gate):
    waiters = fill(gate)
    first, second = arrive(gate), arrive(gate)
    read = arrive(gate, Kind.READ)
    assert [has_started(ticket) for ticket in (first, second, read)] == [False, False, True]
    gate.leave(read)
    gate.end_wait(waiters[0])
    gate.leave(waiters[0])
    assert [has_started(ticket) for ticket in (first, second)] == [True, False]


def test_only_the_first_request_of_a_lane_polls(gate):
    arrive(gate)
    first, second = arrive(gate), arrive(gate)
    assert gate.poll(first) == slots.CHECK_INTERVAL_S
    assert gate.poll(second) == 35
    assert not second.wake.called
    gate.leave(first)
    assert second.wake.called
    assert gate.poll(second) == slots.CHECK_INTERVAL_S


def test_a_flood_of_reads_does_not_starve_the_other_lanes(gate):
    queued = [arrive(gate, kind) for kind in [Kind.READ] * 20 + [Kind.WRITE, Kind.OPERATOR]]
    for _ in limits.TURNS:
        (running,) = filter(has_started, queued)
        queued.remove(running)
        gate.leave(running)
    assert {ticket.kind for ticket in queued} == {Kind.READ}


def test_a_stalled_database_does_not_hold_up_other_writes(gate, clock):
    fill(gate)
    other = arrive(gate)
    while clock.now < 2 and (delay_s := gate.poll(other)):
        clock.now += delay_s
    assert clock.now < 2


def test_commits_in_another_database_do_not_turn_a_stall_into_overload(gate, clock):
    *_, in_other_database = fill(gate)
    commit_elsewhere(clock, in_other_database, 20)
    assert has_started(arrive(gate))


def test_overload_rejects_only_writes(gate, clock):
    commit_elsewhere(clock, fill(gate)[0], 6)
    with pytest.raises(Overloaded):
        arrive(gate)
    for kind in (Kind.READ, Kind.OPERATOR):
        start_waiting(gate, kind)


def serve_once(gate, kind, path, **arguments):
    """Serve a request whose view receives these arguments and waits for the cluster."""
    ticket = arrive(gate, kind, path=path)
    with ticket.waiting("cache"):
        pass  # A rate limiter writes before the path has been resolved.
    token = current_caller.set(mock.Mock(resolver_match=mock.Mock(args=(), kwargs=arguments)))
    with ticket.waiting("default"):
        current_caller.reset(token)
    gate.leave(ticket)


@pytest.mark.parametrize(
    ("kind", "limit"), [(Kind.WRITE, WAITING_WRITES_MAX), (Kind.READ, WAITING_READS_MAX)]
)
def test_a_rush_on_one_page_does_not_hold_up_other_pages(gate, clock, kind, limit):
    serve_once(gate, kind, "/shop/7/rye/buy", shop=7, product="rye")
    serve_once(gate, kind, "/login")
    waiters = [start_waiting(gate, kind, path=f"/shop/{n}/spelt/buy") for n in range(limit)]
    assert not has_started(arrive(gate, kind, path="/shop/1/oat/buy"))
    commit_elsewhere(clock, waiters[0], 6)
    waiters[0].on_progress(expected_wait_s=20)
    with pytest.raises(Overloaded):
        arrive(gate, kind, path="/shop/2/wheat/buy")
    for path in ("/login", "/shop/2/wheat/search", "/"):
        start_waiting(gate, kind, path=path)


def test_a_burst_on_one_page_leaves_room_for_other_forms(clock):
    gate = RequestGate(1, timeout_s=35, requests_max=100)
    serve_once(gate, Kind.WRITE, "/buy")
    with pytest.raises(Overloaded):
        [arrive(gate, path="/buy") for _ in range(100)]
    arrive(gate, path="/login")


def test_a_few_waiters_for_one_name_do_not_hold_up_other_requests(gate, clock):
    for waiter in [start_waiting(gate) for _ in range(4)]:
        for _ in range(9):
            clock.now += 0.5
            gate.leave(start_waiting(gate))
        gate.end_wait(waiter)
        gate.leave(waiter)


def test_long_imports_are_not_mistaken_for_overload(gate, clock):
    imports = [start_waiting(gate) for _ in range(5)]
    for ticket in imports * 200:
        clock.now += 0.01
        gate.end_wait(ticket)
        gate.begin_wait(ticket, "default")
    assert has_started(arrive(gate))


def test_views_that_wait_for_another_service_count_toward_the_limit(clock):
    gate = RequestGate(1, timeout_s=35, requests_max=20)
    for _ in range(10):
        ticket = arrive(gate)
        while not has_started(ticket):
            clock.now += 0.01
    with pytest.raises(Overloaded):
        arrive(gate)


def test_async_views_need_no_slot_and_have_no_limit(clock):
    gate = RequestGate(1, timeout_s=35, requests_max=20)
    for _ in range(100):
        long_poll = arrive(gate, Kind.READ)
        assert has_started(long_poll)
        gate.on_async_view(long_poll)


def test_a_view_loses_its_priority_with_the_lock(clock):
    gate = RequestGate(2, timeout_s=35)
    holder = start_waiting(gate)
    grant_lock(holder)
    holder.on_released()
    assert has_started(arrive(gate, Kind.READ))


def test_writes_leave_room_for_reads_and_reads_for_the_operator(clock):
    gate = RequestGate(1, timeout_s=35, requests_max=20)
    for kind, count in {Kind.WRITE: 10, Kind.READ: 8, Kind.OPERATOR: 1}.items():
        for _ in range(count):
            arrive(gate, kind)
        with pytest.raises(Overloaded):
            arrive(gate, kind)


def test_the_memory_of_queued_bodies_is_bounded(gate):
    arrive(gate)
    upload = arrive(gate, body_bytes=limits.QUEUED_BYTES_MAX)
    with pytest.raises(Overloaded):
        arrive(gate, body_bytes=1_000_000)
    gate.leave(upload)
    arrive(gate, body_bytes=1_000_000)


def test_a_request_times_out_only_before_its_view_starts(gate, clock):
    waiter = fill(gate)[0]
    queued = arrive(gate)
    commit_elsewhere(clock, waiter, 36)
    with pytest.raises(Overloaded):
        gate.poll(queued)
    assert has_started(waiter)


def test_a_thread_that_outlives_its_request_leaves_nothing_behind(gate):
    for ticket in fill(gate):
        gate.leave(ticket)
        grant_lock(ticket)
        gate.begin_wait(ticket, "default")
    assert gate.write_count == 0
    assert has_started(arrive(gate))


def test_a_view_is_overdue_from_its_timeout_until_it_ends(gate, clock):
    ticket = arrive(gate)
    clock.now = 59
    assert not gate.running_longer_than(60)
    clock.now = 61
    assert gate.running_longer_than(60) == {ticket.thread.ident}
    gate.leave(ticket)
    assert not gate.running_longer_than(60)
