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
    """A request got an unexpected response, so the user abandons the visit."""


@dataclass
class Record:
    """The observations of all users of one site in one round."""

    requests: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    possible: dict[str, set[Any]] = field(default_factory=dict)
    """The values that each object may have, given the responses. None means it does not exist."""


class User:
    """One of the six users. Each uses the same web server until the server stops responding."""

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
        """Log in, unless the user is already logged in."""
        if "sessionid" not in self.browser.cookies:
            self.get("/admin/login/")
            self.post("/admin/login/", {"username": f"user{self.number}", "password": "secret"})

    @contextmanager
    def changing(self, thing: str, to: Any) -> Iterator[set[Any]]:
        """Record a change as certain if the block succeeds, or as possible if the block fails.

        If the site rejects the change, the block must remove the value from the yielded set.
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
            details = (
                answer.text[:300] if answer.status_code >= 500 else answer.headers.get("Location")
            )
            raise Failed(f"{method} {path}: {answer.status_code} {details or ''}")
        return answer
