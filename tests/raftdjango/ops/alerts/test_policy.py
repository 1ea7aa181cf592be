"""Simulated machines that follow the policy send each email once, and never miss an alert."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest

from raftdjango.ops.alerts.policy import OK, News, Observation, Policy, Report, Schedule

pytestmark = pytest.mark.extended

NAMES = ("n1", "n2", "n3")
ALERT_AFTER_S = 180
LONG_S = 500
DEGRADED = "degraded"
READ_ONLY = "read-only"
RECOVERED = OK


@dataclass
class Machine:
    schedule: Schedule
    clock_offset: float
    next_poll: float
    record: Report

    def restart_service(self):
        self.policy = Policy(self.schedule, [READ_ONLY, DEGRADED, OK], is_shared=True)


class Simulation:
    """Three machines with skewed clocks, whose raftnodes exchange the record every two seconds."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.now = self.random.randrange(1000)
        self.machines = {}
        for name in NAMES:
            self.replace(name)
        self.emails = []
        self.senders = []
        self.raftnodes_down = set()
        self.services_down = set()
        self.mail_fails = set()
        self.private_views = {}

    def replace(self, name):
        self.machines[name] = Machine(
            Schedule(ALERT_AFTER_S, NAMES.index(name), len(NAMES)),
            clock_offset=self.random.uniform(-2, 2),
            next_poll=self.now + self.random.uniform(0, 5),
            record=Report(),
        )
        self.machines[name].restart_service()

    def run(self, seconds):
        """Advance the time, and return the reported state of each email that was sent."""
        self.emails = []
        for _ in range(seconds):
            self.now += 1
            running = [self.machines[name] for name in NAMES if name not in self.raftnodes_down]
            if running and self.now % 2:
                newest = max(
                    (machine.record for machine in running), key=lambda record: record.time
                )
                for machine in running:
                    machine.record = newest
            for name, machine in self.machines.items():
                if name in self.services_down:
                    machine.restart_service()
                elif self.now >= machine.next_poll:
                    self.poll(name, running)
        return self.emails

    def observe(self, name):
        state = [RECOVERED, DEGRADED, READ_ONLY, READ_ONLY][len(self.raftnodes_down)]
        state = self.private_views.get(name, state)
        causes = frozenset(self.raftnodes_down | ({state} & {READ_ONLY}))
        return Observation(self.now, state, causes, can_publish=name not in self.raftnodes_down)

    def poll(self, name, running):
        machine = self.machines[name]
        if name in self.raftnodes_down and running and running[0].record.time > machine.record.time:
            machine.record = running[0].record
        seen = self.observe(name)
        machine.policy.update(seen, machine.record)
        interval_s = machine.schedule.poll_interval_s
        if machine.policy.is_quiet:
            interval_s = machine.schedule.quiet_poll_interval_s
        machine.next_poll = self.now + interval_s + self.random.uniform(0, 2)
        wall_time = self.now + machine.clock_offset
        news = machine.policy.decide(wall_time)
        needs_email = news is News.ALERT or seen.state == OK
        if news is None or (needs_email and name in self.mail_fails):
            return
        if needs_email:
            self.emails.append(seen.state)
            self.senders.append(name)
        machine.record = machine.policy.conclude(wall_time, was_sent=needs_email)


@pytest.fixture
def simulations():
    return map(Simulation, range(20))


def test_each_change_is_reported_once_although_the_sender_is_replaced(simulations):
    for site in simulations:
        first, second = site.random.sample(NAMES, 2)
        site.raftnodes_down = {first}
        site.services_down = site.random.choice([set(), {first}])
        assert site.run(ALERT_AFTER_S) == []
        assert site.run(LONG_S) == [DEGRADED]
        for _ in range(2):
            site.raftnodes_down = {first, second}
            assert site.run(LONG_S) == [READ_ONLY]
            site.raftnodes_down = {first}
            assert site.run(LONG_S) == []
        site.replace(site.senders[-1])
        site.raftnodes_down = set()
        site.services_down = set()
        assert site.run(LONG_S) == [RECOVERED]


def test_machine_that_fails_before_it_has_recorded_a_recovery_is_reported(simulations):
    for site in simulations:
        site.raftnodes_down = {site.random.choice(NAMES)}
        assert site.run(LONG_S) == [DEGRADED]
        site.raftnodes_down = set()
        while not site.run(1):
            pass
        site.raftnodes_down = {site.senders[-1]}
        site.services_down = {site.senders[-1]}
        assert site.run(2 * LONG_S) == [DEGRADED]
        site.raftnodes_down = set()
        assert site.run(LONG_S) == [RECOVERED]


def test_brief_recovery_causes_no_further_alert(simulations):
    for site in simulations:
        site.raftnodes_down = {"n3"}
        assert site.run(LONG_S) == [DEGRADED]
        site.raftnodes_down = set()
        assert site.run(15) == []
        site.raftnodes_down = {"n3"}
        assert site.run(LONG_S) == []


def test_one_machine_repeats_an_alert_each_day(simulations):
    for site in simulations:
        site.raftnodes_down = {site.random.choice(NAMES)}
        assert site.run(LONG_S) == [DEGRADED]
        for _ in range(2):
            sent_at = max(machine.record.time for machine in site.machines.values())
            site.now = round(sent_at) + 24 * 3600 - LONG_S
            assert site.run(LONG_S - 10) == []
            assert site.run(LONG_S) == [DEGRADED]


def test_restart_of_an_alert_service_causes_no_duplicate(simulations):
    for site in simulations:
        site.raftnodes_down = {"n3"}
        site.services_down = {"n1"}
        site.run(site.random.randrange(60))
        site.services_down = set()
        assert site.run(LONG_S) == [DEGRADED]
        site.services_down = set(NAMES)
        site.run(5)
        site.services_down = set()
        assert site.run(LONG_S) == []


def test_one_working_machine_is_enough(simulations):
    for site in simulations:
        for name in site.random.sample(NAMES, 2):
            site.random.choice([site.mail_fails, site.services_down]).add(name)
        site.raftnodes_down = set(site.random.sample(NAMES, site.random.randint(1, 3)))
        assert len(site.run(LONG_S)) == 1
        site.raftnodes_down = set()
        assert site.run(LONG_S) == [RECOVERED]


def test_each_machine_alerts_once_if_every_raftnode_is_down(simulations):
    for site in simulations:
        site.raftnodes_down = set(NAMES)
        assert site.run(2 * LONG_S) == [READ_ONLY] * 3
        site.raftnodes_down = set()
        assert site.run(LONG_S) == [RECOVERED]


def test_rolling_reboot_without_a_healthy_moment_sends_nothing(simulations):
    for site in simulations:
        for name in site.random.sample(NAMES, 3):
            site.raftnodes_down = {name}
            site.services_down = site.random.choice([set(), {name}])
            assert site.run(site.random.randrange(100, ALERT_AFTER_S - 10)) == []
        site.raftnodes_down = set()
        site.services_down = set()
        assert site.run(LONG_S) == []


def test_machines_that_keep_failing_in_turn_are_reported(simulations):
    for site in simulations:
        emails = []
        for name in NAMES * 3:
            site.raftnodes_down = {name}
            emails += site.run(100)
        assert emails[0] == DEGRADED


def test_permanent_disagreement_neither_floods_nor_silences(simulations):
    for site in simulations:
        site.private_views = {"n2": READ_ONLY}
        assert site.run(3 * LONG_S) == [READ_ONLY, RECOVERED]
        site.raftnodes_down = {"n3"}
        assert site.run(LONG_S) == [DEGRADED]
