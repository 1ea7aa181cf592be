"""Measure a calm site, send it a rush, and check its data afterwards."""

from __future__ import annotations

import asyncio
import json
import math
import time
from functools import partial

from benchmarks.common.conditions import hardware_and_versions
from benchmarks.common.processes import cpu_s, memory_and_threads
from benchmarks.pages.sites import Site
from benchmarks.rush.plan import PAGES, STALL_S, Rush
from benchmarks.rush.results import (
    Calm,
    Result,
    Summary,
    Usage,
    find_wrong_data,
    served_rate,
    time_until_normal,
)
from benchmarks.rush.visitors import (
    SERVED,
    UNANSWERED,
    Action,
    Visit,
    Visitors,
    closed_loop,
    open_loop,
)
from tests.support.harness.databases import NotEqual

READS_PER_S = 10
HEALTH_CHECKS_PER_S = 1.5
USERS = (6, 18, 54)
"""The capacity is measured with each number of users, until it grows by less than `GROWTH_MIN`."""
GROWTH_MIN = 1.2
SAMPLE_INTERVAL_S = 5
"""Reading the memory of all processes takes too much CPU time to be done more often."""


class Measurer:
    """Runs rushes on one site. `round_s` is the duration of each measurement of the capacity."""

    def __init__(self, site: Site, round_s: float, capacity: float | None) -> None:
        self._site = site
        self._round_s = round_s
        self._given_capacity = capacity
        self._visitors = Visitors(site.machines, site.session)
        self._calm: dict[tuple[str, float, str, str], Calm] = {}
        self._warm_pages: set[str] = set()

    def measure(self, rush: Rush) -> Result:
        site = self._site
        read = partial(self._visitors.read, rush.reader)
        write = partial(self._visitors.write, rush.page)
        calm = self._prepare(rush, read, write)
        before = site.counters()
        result, writes = asyncio.run(self._run(rush, calm, read, write))
        if after := site.counters():
            after.subtract(before)
            result.elections = after["terms"]
            if after["holds"] > 0 and not rush.fault:
                result.held_ms = 1000 * after["held_s"] / after["holds"]
        if result.count(UNANSWERED) or rush.fault == "power-cut":
            self._restart(rush.server)
        site.settle()
        written = self._written(rush.page, writes[0].number, writes[-1].number)
        result.wrong_data = find_wrong_data(writes, written)
        try:
            site.compare_databases()
        except NotEqual as error:
            result.wrong_data.append(str(error))
        return result

    def _written(self, page: str, first: int, last: int) -> list[int]:
        """Return the numbers of the visits in this range whose writes exist."""
        path = f"/written/{page}/{first}/{last}"
        web = self._site.machines[0].web
        return json.loads(web.fetch(path, headers={"X-Forwarded-Proto": "https"}))

    def _restart(self, server: str) -> None:
        self._site.serve(server)
        self._warm_pages.clear()

    def _prepare(self, rush: Rush, read: Action, write: Action) -> Calm:
        if self._site.server != rush.server:
            self._restart(rush.server)
        self._site.setup.network.set_round_trip(rush.round_trip_ms)
        if rush.page not in self._warm_pages:
            asyncio.run(self._warm_up(read, write))
            self._warm_pages.add(rush.page)
        key = (rush.server, rush.round_trip_ms, rush.page, rush.reader)
        if key not in self._calm:
            self._calm[key] = asyncio.run(self._measure_calm(read, write))
        return self._calm[key]

    async def _warm_up(self, read: Action, write: Action) -> None:
        workers = len(self._site.machines) * self._site.setup.workers
        for action in [read, write] * 2:
            summary = Summary.of(await asyncio.gather(*(action() for _ in range(2 * workers))))
            if SERVED not in summary.outcomes:
                log = self._site.log()
                raise RuntimeError(f"The warm-up failed with {summary.outcomes}.\n{log}")

    async def _measure_calm(self, read: Action, write: Action) -> Calm:
        reads = await open_loop(read, READS_PER_S, self._round_s / 2)
        writes = await closed_loop(write, 1, self._round_s / 2)
        capacity, users = await self._find_capacity(read, write)
        return Calm(Summary.of(reads).median_ms, Summary.of(writes).median_ms, capacity, users)

    async def _find_capacity(self, read: Action, write: Action) -> tuple[float, int | None]:
        if self._given_capacity:
            return self._given_capacity, None
        rounds = [(0.0, 0)]
        for users in USERS:
            start_s = time.monotonic()
            _, writes = await asyncio.gather(
                open_loop(read, READS_PER_S, self._round_s),
                closed_loop(write, users, self._round_s),
            )
            rounds.append((served_rate(writes, start_s, time.monotonic() - start_s), users))
            if rounds[-1][0] < GROWTH_MIN * rounds[-2][0]:
                break
        return max(rounds)

    async def _run(
        self, rush: Rush, calm: Calm, read: Action, write: Action
    ) -> tuple[Result, list[Visit]]:
        rate = rush.rate or rush.load * calm.capacity
        roles = self._site.processes()
        if rush.fault in ("kill", "restart"):
            del roles["raftnodes"]  # These processes will be replaced.
        start_s = time.monotonic()
        writes, reads, health_checks, _, *usage = await asyncio.gather(
            open_loop(write, rate, rush.seconds),
            open_loop(read, READS_PER_S, rush.seconds),
            open_loop(self._visitors.check_health, HEALTH_CHECKS_PER_S, rush.seconds),
            self._cause_fault(rush),
            *(asyncio.to_thread(_watch, pids, rush.seconds) for pids in roles.values()),
        )
        tenth_s = rush.seconds / 10
        result = Result(
            rush=rush,
            calm=calm,
            offered_per_s=rate,
            served_per_s=served_rate(writes, start_s + rush.seconds / 2, rush.seconds / 2),
            timeline=[served_rate(writes, start_s + n * tenth_s, tenth_s) for n in range(10)],
            writes=Summary.of(writes),
            reads=Summary.of(reads),
            health_checks=Summary.of(health_checks),
            usage=dict(zip(roles, usage, strict=True)),
            conditions=hardware_and_versions(),
        )
        if rush.fault:
            result.normal_after_s = time_until_normal(writes, start_s + rush.fault_at_s)
        return result, writes

    async def _cause_fault(self, rush: Rush) -> None:
        await asyncio.sleep(rush.fault_at_s)
        if rush.fault == "power-cut":
            await asyncio.to_thread(self._site.cut_power, PAGES[rush.page])
        elif rush.fault == "kill":
            await asyncio.to_thread(self._site.kill_leader, PAGES[rush.page])
        elif rush.fault == "restart":
            end_s = time.monotonic() + rush.seconds - rush.fault_at_s
            await asyncio.to_thread(self._site.restart_raftnodes)
            if time.monotonic() > end_s:
                print("The rush ended before the last restart did. Increase --seconds.")
        elif rush.fault == "stall":
            visit = await self._visitors.request(f"POST /stall/{STALL_S}")
            if visit.outcome != SERVED:
                print(f"The request that causes the stall was not served: {visit.outcome}.")


def _watch(pids: list[int], seconds: float) -> Usage:
    start_s = time.monotonic()
    initial_cpu_s = cpu_s(*pids)
    intervals = math.ceil(seconds / SAMPLE_INTERVAL_S)
    samples = []
    for n in range(intervals + 1):
        time.sleep(max(0, start_s + seconds * n / intervals - time.monotonic()))
        samples.append(memory_and_threads(*pids))
    memory, threads = zip(*samples, strict=True)
    cores = (cpu_s(*pids) - initial_cpu_s) / (time.monotonic() - start_s)
    return Usage(memory[0], max(memory), max(threads), cores)
