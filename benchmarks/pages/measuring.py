"""Run a workload on a site, and check its data afterwards."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Iterable, Sequence

from benchmarks.pages.results import Run
from benchmarks.pages.sites import MACHINES, Site
from benchmarks.pages.users import PAGES, Page, User, Visit

SINGLE_USER_PAGES = (
    "product",
    "list",
    "api",
    "api-cache",
    "create",
    "create-cache",
    "admin",
    "checkout",
)
"""The pages that a single user requests on each machine."""
CONCURRENT_WORKLOADS = {
    "checkouts": ["checkout"],
    "hot": ["hot"],
    "creates": ["create"],
    "mix": [*["product", "list"] * 4, "product", "checkout"],
}
"""The pages that each user cycles through in each concurrent workload."""
RAMP_MAX_S = 4.0
"""The longest wait for every user's first response. Plain SQLite can starve a user indefinitely."""
CATCH_UP_MAX_S = 30.0


class WrongData(Exception):
    """A machine's data does not match the responses that the users received."""


def _calls(visits: Iterable[Visit]) -> list[int]:
    return [visit.calls for visit in visits if visit.calls is not None]


class Customers:
    """The users of one site, assigned to the machines in round-robin order.

    `count` is rounded up, so that each machine has the same number of users.
    """

    def __init__(self, site: Site, count: int, *, logged_in: bool = True) -> None:
        self.site = site
        session = site.session if logged_in else ""
        machines = site.machines * math.ceil(count / len(MACHINES))
        self.users = [
            User(machine, session, product) for product, machine in enumerate(machines, 1)
        ]
        self._first_totals: dict[str, int] = {}

    async def warm_up(self, pages: Sequence[Page]) -> None:
        """Request the pages first, so that imports, compilation and connecting aren't timed."""
        self._first_totals = await self.users[0].totals() or {}
        assert self._first_totals, self.site.log()
        await self.check_data()
        # Any web process may get a request, so the pages are repeated to reach most processes.
        for page in [*pages] * self.site.setup.workers:
            visits = await asyncio.gather(*(user.visit(page) for user in self.users))
            assert all(visit.ok for visit in visits), self.site.log()

    async def run_single_user(self, page: str, machine: str, seconds: float) -> Run:
        """Request a page repeatedly as a single user, at least once."""
        user = self.users[MACHINES.index(machine)]
        visits = [await user.visit(PAGES[page])]
        while visits[-1].ended_s < visits[0].began_s + seconds:
            visits.append(await user.visit(PAGES[page]))
        return self._run(page, [(user, visits)], visits[0].began_s, visits[-1].ended_s)

    async def run_concurrently(
        self, workload: str, count: int, seconds: float, pages: Sequence[Page] = ()
    ) -> Run:
        """Request pages nonstop as `count` users. Timing starts once all have had a response."""
        users: list[tuple[User, list[Visit]]] = [(user, []) for user in self.users[:count]]
        pages = pages or [PAGES[name] for name in CONCURRENT_WORKLOADS[workload]]
        latest_s = time.perf_counter() + RAMP_MAX_S
        began_s = math.inf

        async def browse(user: User, visits: list[Visit], first: int) -> None:
            nonlocal began_s
            for page in itertools.islice(itertools.cycle(pages), first, None):
                visits.append(await user.visit(page))
                now_s = visits[-1].ended_s
                if began_s == math.inf and (now_s > latest_s or all(v for _, v in users)):
                    began_s = now_s
                if now_s >= began_s + seconds:
                    return

        await asyncio.gather(
            *(browse(*user_visits, first=7 * n) for n, user_visits in enumerate(users))
        )
        return self._run(workload, users, began_s, began_s + seconds)

    async def check_data(self) -> None:
        """Wait until each machine has every acknowledged write exactly once, and nothing else."""
        deadline = time.monotonic() + CATCH_UP_MAX_S
        for user in self.users[: len(MACHINES)]:
            while problem := self._problem(await user.totals()):
                if time.monotonic() > deadline:
                    raise WrongData(f"{self.site.name} on {user.machine}: {problem}")
                await asyncio.sleep(0.02)

    def _problem(self, totals: dict[str, int] | None) -> str | None:
        if totals is None:
            return f"the totals cannot be read. {self.site.log()}"
        for name, first in self._first_totals.items():
            certain = first + sum(user.added[name] for user in self.users)
            possible = certain + sum(user.possibly_added[name] for user in self.users)
            if totals[name] is None or not (
                min(certain, possible) <= totals[name] <= max(certain, possible)
            ):
                return f"`{name}` is {totals[name]}, but the responses imply {certain}."
        return None

    def _run(
        self, workload: str, users: Sequence[tuple[User, list[Visit]]], from_s: float, to_s: float
    ) -> Run:
        pages = 0.0
        times_ms = {}
        for user, visits in users:
            for visit in visits:
                inside_s = min(visit.ended_s, to_s) - max(visit.began_s, from_s)
                if visit.ok and inside_s > 0:
                    # A request that is partly outside the measured period counts proportionally.
                    took_s = visit.ended_s - visit.began_s
                    pages += inside_s / took_s
                    times_ms.setdefault(user.machine, []).append(round(took_s * 1000, 2))
        errors = sum(not visit.ok for _, visits in users for visit in visits)
        run = Run(self.site.name, workload, len(users), pages / (to_s - from_s), times_ms, errors)
        run.calls = _calls(visit for _, visits in users for visit in visits)
        return run
