"""A simulated browser user that records what the site has confirmed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import requests

from tests.support.waiting import TIMEOUT_S

USERS = 6


class Failed(Exception):
    """A request did not get the answer that it should have; the user gives up that visit."""


@dataclass
class Record:
    """What all users of one site saw in one round."""

    requests: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    possible: dict[str, set[Any]] = field(default_factory=dict)
    """What each thing may be by the answers that were given; None means that it does not exist."""


class User:
    """One of the six. It stays with its web server until that does not answer."""

    csrf_cookie = "csrftoken"

    def __init__(self, number: int, servers: Sequence[str], record: Record) -> None:
        self.number = number
        self.record = record
        self._servers = servers
        self._server = number
        self.browser = requests.Session()
        self.browser.trust_env = False

    def choose_server(self) -> str:
        """Return the URL of the web server for the next request."""
        return self._servers[self._server % len(self._servers)]

    def get(self, path: str, expect: Sequence[int] = (200,)) -> requests.Response:
        return self._request("GET", path, {}, expect)

    def post(
        self, path: str, form: dict[str, Any], expect: Sequence[int] = (302,)
    ) -> requests.Response:
        token = self.browser.cookies.get(self.csrf_cookie)
        return self._request("POST", path, {**form, "csrfmiddlewaretoken": token}, expect)

    def log_in(self) -> None:
        """Log in, unless that is done."""
        if "sessionid" not in self.browser.cookies:
            self.get("/admin/login/")
            self.post("/admin/login/", {"username": f"user{self.number}", "password": "secret"})

    @contextmanager
    def changing(self, thing: str, to: Any) -> Iterator[set[Any]]:
        """Note a change: it is certain if the block ends, and possible if it fails.

        The block removes the value from the set that it is given if the site refuses the change.
        """
        before = self.record.possible.get(thing, {None})
        self.record.possible[thing] = before | {to}
        after = {to}
        yield after
        self.record.possible[thing] = after or before

    def _request(
        self, method: str, path: str, form: dict[str, Any], expect: Sequence[int]
    ) -> requests.Response:
        self.record.requests.append(path)
        url = self.choose_server() + path
        try:
            answer = self.browser.request(
                method, url, data=form, allow_redirects=False, timeout=TIMEOUT_S
            )
        except requests.RequestException as error:
            self._server += 1
            raise Failed(f"{method} {path}: {type(error).__name__}") from error
        if answer.status_code not in expect:
            told = (
                answer.text[:300] if answer.status_code >= 500 else answer.headers.get("Location")
            )
            raise Failed(f"{method} {path}: {answer.status_code} {told or ''}")
        return answer
