"""Asks for a request's proofs of current data before the request needs them.

The round trip then overlaps the middleware, and the round trips for several databases overlap each
other. A request is expected to read the same databases as the last request for the same section of
the site. A wrong guess only wastes a message or a round trip, because a read that has no suitable
early proof asks for its own.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import NamedTuple

from raftdjango.backends.node_client import outages
from raftdjango.backends.node_client.event_loops import in_event_loop
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import is_shard
from raftdjango.exceptions import ClusterUnavailable

SECTIONS_MAX = 256
SECTION_LENGTH_MAX = 64
TIMEOUT_S = 1.0
"""After this time, a read asks again, and then waits for as long as an election can take."""


class Proof(NamedTuple):
    """The log up to `log_index` has every write that returned before `requested_at`."""

    requested_at: float
    log_index: int


class _Expectation(NamedTuple):
    aliases: frozenset[str] = frozenset()
    reads_promptly: bool = False
    """Whether the request was not blocked before its first read, which would waste a proof."""


_expectations: dict[tuple[str, str], _Expectation] = {}
"""What the last request needed, by its method and the first segment of its path."""


class EarlyProofs:
    """The proofs that one request has asked for, and has not used yet."""

    def __init__(self, method: str, path: str) -> None:
        segment, _, _ = path[1:SECTION_LENGTH_MAX].partition("/")
        self._section = (method, segment)
        self._expected = _expectations.get(self._section, _Expectation())
        self._pending: dict[str, tuple[float, SocketClient]] = {}
        self._needed: set[str] = set()
        self._reads_promptly = False

    def on_arrival(self) -> None:
        """Ask for the proofs that the request is likely to need."""
        if self._expected.reads_promptly:
            for alias in self._expected.aliases:
                self._ask(alias)

    def record_need(self, alias: str, *, is_prompt: bool) -> None:
        """Record that the request needs a proof, and whether one from its arrival would do."""
        if not self._needed:
            self._reads_promptly = is_prompt
        if not is_shard(alias):  # The next request probably belongs to another shard.
            self._needed.add(alias)

    def take(self, alias: str, moment: float) -> Proof | None:
        """Wait for a proof that was requested after `moment`, or return None if there is none.

        Also ask for the other databases that the request has yet to read.
        """
        for other in self._expected.aliases - self._needed:
            requested_at, _ = self._pending.get(other, (moment, None))
            if requested_at <= moment:
                self._ask(other)
        requested_at, client = self._pending.pop(alias, (moment, None))
        if client is None:
            return None
        with closing(client), suppress(ClusterUnavailable):
            if requested_at > moment:
                return Proof(requested_at, client.finish_refresh(requested_at + TIMEOUT_S))
        return None

    def finish(self) -> None:
        """Discard the unused proofs, and remember what the request has needed."""
        for alias in list(self._pending):
            self._discard(alias)
        if self._needed or self._expected.aliases:
            if len(_expectations) >= SECTIONS_MAX:
                _expectations.clear()
            needed = frozenset(self._needed)
            _expectations[self._section] = _Expectation(needed, self._reads_promptly)

    def _ask(self, alias: str) -> None:
        self._discard(alias)
        if outages.is_known(alias):
            return
        with suppress(ClusterUnavailable):
            client = SocketClient(alias, pooled=True)
            requested_at = time.monotonic()
            client.begin_refresh(timeout_s=TIMEOUT_S, may_connect=not in_event_loop())
            self._pending[alias] = (requested_at, client)

    def _discard(self, alias: str) -> None:
        _, client = self._pending.pop(alias, (0.0, None))
        if client is not None:
            client.close()
