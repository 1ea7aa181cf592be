"""A client that keeps no cookies and no `Raft-Position`, behind a balancer that picks at random.

The client records each request as a read or a write of keys. A key stands for something that the
API stores, such as one field of a row or the validity of a token. Its value is None while that
thing does not exist.
"""

from __future__ import annotations

import json
import random
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.system.workloads.history import UNEXPECTED, Outcome, Recorder

if TYPE_CHECKING:
    from tests.support.harness.web import WebServer
    from tests.system.workloads.api.processes import Processes

PROTOCOLS = ("wsgi", "asgi")
BACKGROUND_READERS = ("task", "consumer", "thread", "pool", "command")
READERS = (*PROTOCOLS, *BACKGROUND_READERS)
"""The kinds of code that can perform a step. A protocol stands for a request to that server."""
FAILED_WAITS_HEADER = "Failed-Waits"
STALE = "its wait has failed"
"""The error of a request whose response may be stale."""
UNCONFIRMED = "the absence of its file could not be confirmed"
"""The error of a request that has read the uploads after a failed wait, and got status 503."""
ABSENT = (HTTPStatus.UNAUTHORIZED, HTTPStatus.NOT_FOUND)
"""The statuses which say that a token or another object does not exist."""


class Interrupted(Exception):
    """A request has failed or may have been stale, so its flow cannot continue."""


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    data: Any = None
    token: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.method} {self.path}"


class Server(NamedTuple):
    machine: str
    reader: str


class Response(NamedTuple):
    status: int
    data: Any
    failed_waits: frozenset[str] = frozenset()
    """The databases that the request has read although its wait had failed."""


def send(web: WebServer, request: Request) -> Response:
    """Send a request on a new connection. If the connection breaks, the status is 502."""
    headers = {"Accept": "application/json", "Content-Type": "application/json", **request.headers}
    if request.token:
        headers["Authorization"] = f"Token {request.token}"
    body = None if request.data is None else json.dumps(request.data)
    try:
        with closing(web.connect()) as connection:
            connection.request(request.method, request.path, body, headers)
            with connection.getresponse() as response:
                text = response.read().decode()
    except (OSError, HTTPException) as error:
        return Response(HTTPStatus.BAD_GATEWAY, repr(error))
    is_json = text and response.headers.get_content_type() == "application/json"
    failed_waits = frozenset(response.headers.get(FAILED_WAITS_HEADER, "").split())
    return Response(response.status, json.loads(text) if is_json else text, failed_waits)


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
        database: str,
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
        self._database = database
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
            values = {key: response.data[name] for key, name in fields.items()}
        elif response.status in ABSENT:
            values = dict.fromkeys(fields)
        elif self._is_unconfirmed_miss(response):
            self._recorder.end(self.name, number, Outcome.FAIL, error=UNCONFIRMED)
            raise Interrupted
        else:
            raise self._record_failure(number, response)
        error = STALE if self._may_be_stale(response) else ""
        self._recorder.end(self.name, number, Outcome.OK, values, error)

    def write(
        self, request: Request, values: Mapping[str, str | None], needs: Sequence[str] = ()
    ) -> Any:
        """Send a request that gives keys these values, and return the data of its response.

        The request first looks up the keys in `needs`. If the server does not find them, the
        request has only read them, and has seen that they do not exist.
        """
        number, response = self._send("write", request, {"values": dict(values)})
        if response.status in ABSENT and needs:
            error = STALE if self._may_be_stale(response) else ""
            self._recorder.end(self.name, number, Outcome.FAIL, dict.fromkeys(needs), error)
            raise Interrupted
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise self._record_failure(number, response)
        error = ""
        if self._may_be_stale(response) and self._database != "cache":
            error = f"{UNEXPECTED}The request wrote to {self._database} after its wait had failed."
        self._recorder.end(self.name, number, Outcome.OK, error=error)
        return response.data

    def _send(self, action: str, request: Request, keys: dict[str, Any]) -> tuple[int, Response]:
        with self._balancer.pick(self.rng, self._readers) as server:
            argument = {"request": str(request), "server": "/".join(server), **keys}
            number = self._recorder.invoke(self.name, server.machine, self._flow, action, argument)
            return number, self._balancer.machines[server.machine].send(server.reader, request)

    def _may_be_stale(self, response: Response) -> bool:
        """Return whether the wait for the flow's database has failed. Other waits excuse nothing."""
        return self._database in response.failed_waits

    def _is_unconfirmed_miss(self, response: Response) -> bool:
        """Return whether the storage has refused to call a file missing without current data."""
        return (
            self._database == "files"
            and self._may_be_stale(response)
            and response.status == HTTPStatus.SERVICE_UNAVAILABLE
        )

    def _record_failure(self, number: int, response: Response) -> Interrupted:
        error = f"{response.status} {response.data}"
        code = response.data.get("code") if isinstance(response.data, dict) else None
        outcome = Outcome.FAIL if code in ("unavailable", "overloaded") else Outcome.UNKNOWN
        if response.status not in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT):
            error = UNEXPECTED + error
        self._recorder.end(self.name, number, outcome, error=error)
        return Interrupted()
