"""A simulated user of the shop, with a minimal HTTP client to keep overhead low."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections import Counter
from dataclasses import dataclass, field

from benchmarks.common.headers import api_headers, browser_headers, header_lines
from benchmarks.pages.machines import Machine

HOT_PRODUCT = 100
POSITION_COOKIE = re.compile(rb"\r\nSet-Cookie: *raft_position=([^;]+)")
CALLS_HEADER = re.compile(rb"\r\nRaftnode-Calls: (\d+)")


@dataclass(frozen=True)
class Page:
    """A request, and what it adds to the shop's totals. `{}` stands for the user's own product."""

    path: str
    form: str | None = None
    adds: dict[str, int] = field(default_factory=dict)
    is_api: bool = False
    """Whether an API client sends the request, rather than a browser."""


ONE_ORDER = {"orders": 1, "lines": 3, "total": 3, "stock": -3}
PAGES = {
    "product": Page("/products/{}"),
    "list": Page("/ordered"),
    "create": Page("/notes", "text=Please+ring+twice.", {"notes": 1}),
    "create-cache": Page("/notes/cached", "text=Please+ring+twice.", {"notes": 1}),
    "api": Page("/api/products/{}", is_api=True),
    "api-cache": Page("/api/products/{}/cached", is_api=True),
    "admin": Page("/admin/shop/product/{}/change/", "name={}+as+of+{}", {"saves": 1}),
    "checkout": Page("/checkout/{}", "", ONE_ORDER),
    "hot": Page(f"/checkout/{HOT_PRODUCT}", "", ONE_ORDER),
}


@dataclass(frozen=True)
class Visit:
    """A request's start and end times, whether its status was as expected, and the response."""

    began_s: float
    ended_s: float
    ok: bool
    body: bytes
    calls: int | None
    """The number of calls to the raftnode, if the site reports it."""


class User:
    """A user who always reaches the same machine, and has a product that no other user buys."""

    def __init__(self, machine: Machine, session: str, product: int) -> None:
        self.machine = machine.name
        self._address = machine.address
        self._product = product
        self._session = session
        self._position = ""
        self.added: Counter[str] = Counter()
        """The amounts that successful requests have added to the totals."""
        self.possibly_added: Counter[str] = Counter()
        """The amounts that failed requests may have added."""

    async def visit(self, page: Page) -> Visit:
        began_s = time.perf_counter()
        form = page.form and page.form.format(self._product, began_s)
        head, body = await self._request(page.path.format(self._product), form, is_api=page.is_api)
        ended_s = time.perf_counter()
        if cookie := POSITION_COOKIE.search(head):
            self._position = cookie[1].decode()
        # A successful form submission redirects, but so does a page that requires a login.
        ok = head[9:12] == (b"200" if form is None else b"302") and b"/login/" not in head
        (self.added if ok else self.possibly_added).update(page.adds)
        calls = CALLS_HEADER.search(head)
        return Visit(began_s, ended_s, ok, body, int(calls[1]) if calls else None)

    async def totals(self) -> dict[str, int] | None:
        """Return the totals from the machine's local data, or None if not yet available."""
        head, body = await self._request("/totals", None)
        return json.loads(body) if head[9:12] == b"200" else None

    async def _request(
        self, path: str, form: str | None, *, is_api: bool = False
    ) -> tuple[bytes, bytes]:
        method, body = ("GET", "") if form is None else ("POST", form)
        if is_api:
            headers = api_headers(self._session)
        else:
            headers = browser_headers(self._session, self._position)
        if form is not None:
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        reader, writer = await asyncio.open_connection(*self._address)
        try:
            head = f"{method} {path} HTTP/1.0\r\n{header_lines(headers)}Content-Length: {len(body)}"
            writer.write(f"{head}\r\n\r\n{body}".encode())
            # A response to HTTP/1.0 is never chunked.
            response_head, _, content = (await reader.read()).partition(b"\r\n\r\n")
        finally:
            writer.close()
        return response_head, content
