"""In each round, six users use one site concurrently, and the resulting rows are checked."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass

from tests.system.sites.servers import OneFile, ThreeNodes
from tests.system.sites.site import Site
from tests.system.sites.user import USERS, Failed, Record, User

LOGGED = re.compile(r"^(?:ERROR|CRITICAL) (?!django\.request).*", re.MULTILINE)
"""Errors that an application catches and logs. `django.request` errors show up as responses."""


@dataclass(frozen=True)
class Round:
    site: type[Site]
    atomic_requests: bool
    mode: str
    """The `transaction_mode` option, or an empty string if it is not set."""
    killed: str = ""
    """The part of the leader to kill during the round: "raftnode", "machine", or "" for none."""


@dataclass
class Outcome:
    requests: int
    errors: list[str]
    races: list[str]
    """Errors caused by the application's own race conditions. They are excluded from `errors`."""
    broken: list[str]


def play(round_: Round, number: int, visits: int, servers: OneFile) -> Outcome:
    """Run the users against the site, and then check its database."""
    atomic = "1" if round_.atomic_requests else ""
    urls = servers.serve({"SITES_TRANSACTION_MODE": round_.mode, "SITES_ATOMIC_REQUESTS": atomic})
    record = Record()
    logged = len(servers.log.read_text())
    users = [User(n, urls, record) for n in range(USERS)]
    file = f"file:{servers.database}?mode=ro"
    with closing(sqlite3.connect(file, uri=True, check_same_thread=False)) as database:
        site = round_.site(number, visits, database)
        with ThreadPoolExecutor(USERS) as pool:
            for index, phase in enumerate(site.phases()):
                running = [pool.submit(_act, user, phase) for user in users]
                if round_.killed and index == 0:
                    assert isinstance(servers, ThreeNodes)
                    half = USERS * visits * site.requests_per_visit // 2
                    while len(record.requests) < half and wait(running, 0.01).not_done:
                        pass
                    servers.kill_leader(machine=round_.killed == "machine")
                for future in running:
                    future.result()
        servers.settle()

        errors = record.errors
        if not round_.killed:
            errors += LOGGED.findall(servers.log.read_text()[logged:])
        own = () if round_.atomic_requests else site.own_races
        races = [error for error in errors if any(race in error for race in own)]
        failed = bool(errors or round_.killed)
        # A request that is killed between two transactions leaves the same state as a lost race.
        raced = failed and not round_.atomic_requests
        broken = [*_lost(site, record), *site.broken(raced=raced, undisturbed=not failed)]
    others = [error for error in errors if error not in races]
    return Outcome(len(record.requests), others, races, broken)


def faults(round_: Round, stock: Outcome, cluster: Outcome) -> list[str]:
    """Return the problems in a round. A kill may cause one failed request per user."""
    found = [*(f"on one file, {broken}" for broken in stock.broken), *cluster.broken]
    allowed = len(stock.errors) + (USERS if round_.killed else 0)
    if len(cluster.errors) > allowed:
        found.append(f"{len(cluster.errors)} errors, and at most {allowed} are allowed")
    return found


def _act(user: User, actions: list[Callable[[User], None]]) -> None:
    for action in actions:
        try:
            action(user)
        except Failed as error:
            user.record.errors.append(str(error))


def _lost(site: Site, record: Record) -> Iterator[str]:
    """Describe duplicates, orphaned rows, and objects that contradict the site's responses."""
    things = site.things()
    found = dict(things)
    if len(found) != len(things):
        yield f"{len(things) - len(found)} things exist twice"
    for name in sorted(found.keys() | record.possible.keys()):
        if found.get(name) not in (possible := record.possible.get(name, {None})):
            yield f"{name} is {found.get(name)}, and by the answers one of {possible}"
    yield from site.none("foreign keys lead nowhere", "PRAGMA foreign_key_check")
