"""Scripted cases of the rule for current reads. Each returns the violations that it has seen.

Unlike the random flows, these cases arrange the worst moment for each read, so code that does not
wait fails every time.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.cookies import SimpleCookie
from itertools import product
from typing import Any
from uuid import uuid4

from tests.support.waiting import wait_until
from tests.system.workloads.api.client import CLICKS, READERS, Request, Response
from tests.system.workloads.api.flows import FIELDS
from tests.system.workloads.api.site import Site
from tests.system.workloads.api.watchers import api_call
from tests.system.workloads.lazy_applier import lazy_applier


class Row:
    """A new row, which a request on the machine `writer` creates and changes."""

    def __init__(self, site: Site, writer: str, table: str = "documents") -> None:
        self.name = uuid4().hex
        self._site = site
        self._writer = writer
        self._table = table
        self.values = dict.fromkeys(FIELDS[table], "old")
        """The values that the acknowledged writes have given the fields."""
        self._write("create", self.values)

    def change(self, field: str, value: str, writer: str | None = None) -> None:
        self._writer = writer or self._writer
        self._write("change", {field: value})
        self.values[field] = value

    def hand_to(self, machine: str, reader: str, action: str, **options: Any) -> Response:
        step = {"action": action, "table": self._table, "name": self.name, **options}
        method = "GET" if action == "read" else "POST"
        request = Request(
            method, "/step", step, cookies=SimpleCookie() if reader in CLICKS else None
        )
        return self._site.processes[machine].send(reader, request)

    def is_current_in(self, response: Response) -> bool:
        """Return whether the response to a read has all acknowledged writes."""
        assert response.status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND), response
        return response.data == {"name": self.name, **self.values}

    def is_stored(self) -> bool:
        return self.is_current_in(self.hand_to(self._writer, "wsgi", "read"))

    def _write(self, action: str, values: dict[str, str]) -> None:
        response = self.hand_to(self._writer, "wsgi", action, values=values)
        assert response.status == HTTPStatus.OK, response


def violations_on_lazy_follower(site: Site, lazy: str, reader: str) -> set[str]:
    """Let a reader read and save rows that another machine has just changed, in both databases."""
    writer = next(name for name in site.names if name != lazy)
    cases = [*product(FIELDS, (False, True))]
    rows = [(Row(site, writer, table), table, is_atomic) for table, is_atomic in cases]
    site.assert_equal()
    violations = set()
    with lazy_applier(site.directory / lazy):
        for row, table, is_atomic in rows:
            where = f"in {table}{' in atomic()' * is_atomic}"
            options = {"is_atomic": is_atomic, "reads_both_databases": True}
            theirs, ours = FIELDS[table]
            row.change(theirs, "before the read")
            if not row.is_current_in(row.hand_to(lazy, reader, "read", **options)):
                violations.add(f"a stale read {where}")
            row.change(theirs, "before the save")
            saved = row.hand_to(lazy, reader, "change", values={ours: "saved"}, **options)
            assert saved.status == HTTPStatus.OK, saved
            row.values[ours] = "saved"
            if not row.is_stored():
                violations.add(f"a lost update {where}")
    return violations


def misses_after_api_calls(site: Site, lazy: str, reader: str, path: str) -> set[str]:
    """Let a reader create rows through another machine's API, and then look for them.

    The reader has already read the row's database, or only the other one. In that case, a request
    has asked for an early proof, because the previous request has read both databases.
    """
    callee = next(name for name in site.names if name != lazy)
    misses = set()
    with lazy_applier(site.directory / lazy):
        for table, first_table in product(FIELDS, FIELDS):
            step = {"action": "read", "table": table, "name": "", "reads_both_databases": True}
            site.processes[lazy].send(reader, Request("POST", "/step", step))
            step = api_call(site, lazy, callee, uuid4().hex, table, first_table)
            response = site.processes[lazy].send(reader, Request("POST", path, step))
            assert response.status == HTTPStatus.OK, response
            if response.data != step["name"]:
                misses.add(f"a new row in {table}, after a read of {first_table}")
    return misses


def stale_readers_on_replaced_leader(site: Site, readers: Sequence[str] = READERS) -> set[str]:
    """Reset the leader's connections, write elsewhere, and read in `atomic()` on the old leader.

    The old leader still grants its write lock for a while, so the lock proves nothing.
    """
    old = site.unite_leadership()
    others = [name for name in site.names if name != old]
    row = Row(site, old)
    site.assert_equal()
    with ThreadPoolExecutor(len(readers)) as pool:
        site.links.reset((old, other) for other in others)
        try:
            row.change("title", "new", writer=site.leader(*others))
            reads = {r: pool.submit(row.hand_to, old, r, "read", is_atomic=True) for r in readers}
            wait_until(
                lambda: site.await_status(old)["role"] != "leader",
                f"{old} to step down",
                pause_s_min=0.2,
            )
        finally:
            site.links.heal()
    site.settle()
    return {reader for reader, read in reads.items() if not row.is_current_in(read.result())}
