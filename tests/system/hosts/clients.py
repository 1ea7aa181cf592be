"""Clients that keep writing and reading over HTTPS. They never retry a request."""

from __future__ import annotations

import itertools
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import requests
from requests.adapters import HTTPAdapter

from raftdjango.middleware.maintenance_page import MAINTENANCE_PAGE
from tests.system.hosts.authority import ROOT_CERTIFICATE
from tests.system.hosts.network import SITE_NAME
from tests.system.hosts.waiting import wait_until

URL = f"https://{SITE_NAME}"
CLIENT_COUNT = 3
CALM_SLOWDOWN = 5
REUSE_MAX_S = 2.5
"""Half of the proxy's idle timeout, so that no request is sent while a connection is closing."""
TIMEOUT_S = 80
"""Longer than the load balancer's timeout, so that the load balancer's error is reported."""


class RotatingAdapter(HTTPAdapter):
    """Send each request to the next address, and verify the certificate for the site's name."""

    def __init__(self, get_addresses: Callable[[], list[str]], start: int) -> None:
        super().__init__()
        self._get_addresses = get_addresses
        self._addresses = get_addresses()
        self._counter = itertools.count(start)
        self._used_at: dict[str, float] = {}

    def build_connection_pool_key_attributes(self, request, verify, cert=None):
        target, options = super().build_connection_pool_key_attributes(request, verify, cert)
        addresses = self._get_addresses()
        if addresses != self._addresses:
            # A connection to a machine that has been powered off would still look usable.
            self.poolmanager.clear()
            self._addresses = addresses
        target["host"] = addresses[next(self._counter) % len(addresses)]
        now = time.monotonic()
        if now - self._used_at.get(target["host"], now) > REUSE_MAX_S:
            self.poolmanager.clear()
        self._used_at[target["host"]] = now
        return target, options | {"server_hostname": SITE_NAME}


def new_session(address: str | None = None) -> requests.Session:
    """Return a session that trusts only Pebble, and that uses `address` for `URL` if it is given."""
    session = requests.Session()
    session.trust_env = False  # Ignore any proxy in the environment.
    session.verify = str(ROOT_CERTIFICATE)
    session.headers["Host"] = SITE_NAME
    if address:
        session.mount(URL, RotatingAdapter(lambda: [address], 0))
    return session


def is_maintenance_page(response: requests.Response) -> bool:
    has_status = response.status_code == 503 and "Retry-After" in response.headers
    # The page of 0.9 has another text.
    return has_status and (response.text == MAINTENANCE_PAGE or "maintenance" in response.text)


class Clients:
    """In each round, a client creates a note, reads it back, and fetches the note's stylesheet.

    Consecutive requests go to different addresses, or to the load balancer's next machine.
    """

    pause_s = 0.4
    """The pause between a client's rounds, which leaves processor time for the hosts."""

    def __init__(self, addresses: list[str]) -> None:
        self.request_count = 0
        self.tolerated: list[str] = []
        self.maintenance_count = 0
        self.durations: list[tuple[float, float]] = []
        """The monotonic time at which each request began, and the seconds that it took."""
        self.is_calm: Callable[[], bool] = lambda: False
        """Whether nothing is disturbing the site, so that a few requests are enough."""
        self._allows_maintenance = False
        self._addresses = addresses
        self._lock = threading.Lock()
        self.acknowledged: list[str] = []
        """The keys of the notes whose creation the site has confirmed."""
        self._failures: list[str] = []
        self._tolerate_until = datetime.min.replace(tzinfo=UTC)
        self._rounds = [0] * CLIENT_COUNT
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=[number], daemon=True)
            for number in range(CLIENT_COUNT)
        ]
        for thread in self._threads:
            thread.start()

    def use(self, addresses: list[str]) -> None:
        """Switch to these addresses, and wait for the requests to the previous addresses."""
        self._addresses = addresses
        self._wait_for_new_rounds()

    def wait_for_writes(self, count: int) -> None:
        goal = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= goal, f"{count} more writes")

    def assert_no_failures(self) -> None:
        """Wait for the requests in progress, and fail if any request has failed."""
        self._wait_for_new_rounds()
        failures = list(self._failures)
        assert not failures, f"{len(failures)} requests failed:\n" + "\n".join(failures[:20])

    @contextmanager
    def tolerating_failures(self, *, wait: bool = True) -> Iterator[None]:
        """Ignore the failures of requests that overlap with this block, but of no later request.

        Pass `wait=False` if the requests in progress cannot finish before the block.
        """
        if wait:
            self.assert_no_failures()
        self._tolerate_until = datetime.max.replace(tzinfo=UTC)
        yield
        self._tolerate_until = datetime.now(UTC)
        self._wait_for_new_rounds()

    @contextmanager
    def allowing_maintenance(self) -> Iterator[None]:
        """Accept the maintenance page for requests that begin in this block, but no other error."""
        self._allows_maintenance = True
        self.assert_no_failures()
        yield
        self._allows_maintenance = False

    def close(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _wait_for_new_rounds(self) -> None:
        """Wait until each client has finished its current round and one more."""
        targets = [count + 2 for count in self._rounds]
        wait_until(
            lambda: all(count >= goal for count, goal in zip(self._rounds, targets, strict=True)),
            "every client to finish a new round",
        )

    def _run(self, number: int) -> None:
        with new_session() as session:
            session.mount(URL, RotatingAdapter(lambda: self._addresses, number))
            for tick in itertools.count(number):
                if self._stopping.wait(self.pause_s):
                    return
                if tick % CALM_SLOWDOWN and self.is_calm():
                    continue
                self._run_round(session)
                self._rounds[number] += 1

    def _run_round(self, session: requests.Session) -> None:
        key = uuid.uuid4().hex
        if self._request(session, "POST", "/notes/", 201, data={"key": key}):
            self.acknowledged.append(key)
            if note := self._request(session, "GET", f"/notes/{key}/", 200):
                self._request(session, "GET", note.json()["stylesheet"], 200)

    def _request(
        self, session: requests.Session, method: str, path: str, expected: int, **options
    ) -> requests.Response | None:
        with self._lock:
            self.request_count += 1
        started_at = datetime.now(UTC)
        start = time.monotonic()
        allows_maintenance = self._allows_maintenance
        try:
            response = session.request(
                method, URL + path, timeout=TIMEOUT_S, allow_redirects=False, **options
            )
        except requests.RequestException as error:
            outcome = repr(error)
        else:
            self.durations.append((start, time.monotonic() - start))
            if response.status_code == expected:
                return response
            if allows_maintenance and is_maintenance_page(response):
                with self._lock:
                    self.maintenance_count += 1
                return None
            outcome = f"{response.status_code} {response.text[:200]!r}"
        failures = self.tolerated if started_at < self._tolerate_until else self._failures
        failures.append(f"{started_at:%H:%M:%S.%f} UTC {method} {path}: {outcome}")
        return None
