"""Browsers and API clients, behind a balancer that picks a machine at random.

A client records each request as a read or a write of keys. A key stands for something that the
API stores, such as one field of a row or the validity of a token. Its value is None while that
thing is empty or does not exist.
"""

from __future__ import annotations

import json
import random
import socket
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.cookies import SimpleCookie
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from tests.support.waiting import TIMEOUT_S
from tests.system.workloads.history import UNEXPECTED, Outcome, Recorder

if TYPE_CHECKING:
    from tests.system.workloads.api.processes import Processes

PROTOCOLS = ("wsgi", "asgi")
CLICKS = ("wsgi-click", "asgi-click")
BACKGROUND_READERS = ("task", "consumer", "thread", "pool", "command")
READERS = (*PROTOCOLS, *CLICKS, *BACKGROUND_READERS)
"""The kinds of code that can perform a step. A protocol stands for an API call to that server."""
CLICK_HEADERS = {
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Referer": "http://localhost/",
    "Sec-Fetch-Dest": "document",
    "Sec-Fetch-Mode": "navigate",
    "Sec-Fetch-Site": "same-origin",
    "Sec-Fetch-User": "?1",
    "Upgrade-Insecure-Requests": "1",
}
"""The headers that a browser sends for a click within the site."""
ABSENT = (HTTPStatus.UNAUTHORIZED, HTTPStatus.NOT_FOUND)
"""The statuses which say that a token or another object does not exist."""


class Interrupted(Exception):
    """A request has failed, so its flow cannot continue."""


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    data: Any = None
    token: str | None = None
    cookies: SimpleCookie | None = None
    """A browser's cookies, which the response updates. An API client has none."""

    def __str__(self) -> str:
        return f"{self.method} {self.path}"


class Server(NamedTuple):
    machine: str
    reader: str


class Response(NamedTuple):
    status: int
    data: Any


def send(path: Path | str, request: Request) -> Response:
    """Send a request to the server at a socket's path. If the connection breaks, return 502."""
    url, body = request.path, None
    if request.data is not None and request.method == "GET":
        url += ("&" if "?" in url else "?") + urlencode({"data": json.dumps(request.data)})
    elif request.data is not None:
        body = json.dumps(request.data)
    try:
        with closing(HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(TIMEOUT_S)
            connection.sock.connect(str(path))
            connection.request(request.method, url, body, _headers(request))
            with connection.getresponse() as response:
                text = response.read().decode()
    except (OSError, HTTPException) as error:
        return Response(HTTPStatus.BAD_GATEWAY, repr(error))
    if request.cookies is not None:
        for header in response.headers.get_all("Set-Cookie", ()):
            request.cookies.load(header)
    is_json = text and response.headers.get_content_type() == "application/json"
    return Response(response.status, json.loads(text) if is_json else text)


def _headers(request: Request) -> dict[str, str]:
    headers = {"Accept": "application/json", "Content-Type": "application/json"}
    if request.token:
        headers["Authorization"] = f"Token {request.token}"
    if request.cookies is not None:
        headers |= CLICK_HEADERS
    if request.cookies:
        headers["Cookie"] = "; ".join(f"{c.key}={c.coded_value}" for c in request.cookies.values())
    return headers


class Balancer:
    """Picks a server at random, among the machines that are below their limit of connections.

    Without the limit, every client would soon be waiting for a machine that has failed.
    """

    def __init__(self, machines: Mapping[str, Processes], connections_max: int) -> None:
        self.machines = machines
        self._connections_max = connections_max
        self._connections: Counter[str] = Counter()
        self._lock = threading.Lock()

    @contextmanager
    def pick(self, rng: random.Random, readers: Sequence[str]) -> Iterator[Server]:
        with self._lock:
            free = [m for m in self.machines if self._connections[m] < self._connections_max]
            server = Server(rng.choice(free), rng.choice(readers))
            self._connections[server.machine] += 1
        try:
            yield server
        finally:
            with self._lock:
                self._connections[server.machine] -= 1


class Client:
    """Sends the requests of one flow, one after another."""

    def __init__(
        self,
        name: str,
        *,
        flow: str,
        readers: Sequence[str],
        token: str,
        balancer: Balancer,
        recorder: Recorder,
        seed: int,
    ) -> None:
        self.name = name
        self.token = token
        """A token that has been valid on every machine since before the run."""
        self.shared_name = f"shared-{seed}"
        """A name that all clients of the run share."""
        self.rng = random.Random(f"{seed} {name}")
        self._flow = flow
        self._cookies = SimpleCookie()
        self._readers = readers
        self._balancer = balancer
        self._recorder = recorder
        self._count = 0

    def unique(self) -> str:
        """Return a word that no client has used before."""
        self._count += 1
        return f"{self.name}-{self._count}"

    def read(self, request: Request, fields: Mapping[str, str]) -> None:
        """Send a request that reads keys. `fields` maps each key to its field in the response."""
        number, response = self._send("read", request, {"keys": [*fields]})
        if response.status == HTTPStatus.OK:
            values = {key: response.data[name] or None for key, name in fields.items()}
        elif response.status in ABSENT:
            values = dict.fromkeys(fields)
        else:
            raise self._record_failure(number, response)
        self._recorder.end(self.name, number, Outcome.OK, values)

    def write(
        self, request: Request, values: Mapping[str, str | None], needs: Sequence[str] = ()
    ) -> Any:
        """Send a request that gives keys these values, and return the data of its response.

        The request first looks up the keys in `needs`. If the server does not find them, the
        request has only read them, and has seen that they do not exist.
        """
        number, response = self._send("write", request, {"values": dict(values)})
        if response.status in ABSENT and needs:
            self._recorder.end(self.name, number, Outcome.FAIL, dict.fromkeys(needs))
            raise Interrupted
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise self._record_failure(number, response)
        self._recorder.end(self.name, number, Outcome.OK)
        return response.data

    def write_and_read(self, request: Request, key: str, value: str, callee: str) -> None:
        """Send a request that has the machine `callee` write a key, and then reads that key.

        The read is recorded after the write. That is safe only if nothing else changes the key.
        """
        number, response = self._send("write", request, {"values": {key: value}, "callee": callee})
        if response.status != HTTPStatus.OK:
            # The write may have succeeded even if the read has failed.
            raise self._record_failure(number, response._replace(data=str(response.data)))
        self._recorder.end(self.name, number, Outcome.OK)
        number = self._invoke("read", request, {"keys": [key], "callee": callee})
        self._recorder.end(self.name, number, Outcome.OK, {key: response.data})

    def _send(self, action: str, request: Request, keys: dict[str, Any]) -> tuple[int, Response]:
        with self._balancer.pick(self.rng, self._readers) as self._server:
            machine, reader = self._server
            if reader in CLICKS and request.cookies is None:
                request = replace(request, cookies=self._cookies)
            number = self._invoke(action, request, keys)
            return number, self._balancer.machines[machine].send(reader, request)

    def _invoke(self, action: str, request: Request, keys: dict[str, Any]) -> int:
        argument = {"request": str(request), "server": "/".join(self._server), **keys}
        return self._recorder.invoke(self.name, self._server.machine, self._flow, action, argument)

    def _record_failure(self, number: int, response: Response) -> Interrupted:
        error = f"{response.status} {response.data}"
        code = response.data.get("code") if isinstance(response.data, dict) else None
        has_failed = code in ("unavailable", "interrupted", "overloaded")
        outcome = Outcome.FAIL if has_failed else Outcome.UNKNOWN
        if response.status not in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT):
            error = UNEXPECTED + error
        self._recorder.end(self.name, number, outcome, error=error)
        return Interrupted()
