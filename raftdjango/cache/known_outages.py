"""Keeps cache calls from waiting again for an outage that this process has already met.

A page may make dozens of cache calls, and a synchronous call in async code blocks all the requests
of its event loop. During a known outage, such calls therefore don't contact the raftnode. Instead,
they share a *probe*, which asks for a proof of current data on a helper thread. The outage is over
as soon as a probe succeeds.
"""

from __future__ import annotations

import math
import time
from concurrent.futures import wait
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.node_client import outages
from raftdjango.backends.node_client.consistency_scopes import is_unchecked
from raftdjango.backends.node_client.event_loops import is_blocking_event_loop
from raftdjango.backends.sqlite3.read_waits import OUTAGE_TIMEOUT_S, has_current_reads
from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.cache.event_loop import start_on_helper_thread
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.utils.advice import instruction
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Iterator
    from concurrent.futures import Future

BRIEF_WAIT_S = 0.05
"""How long after the start of a probe a refill or an event loop waits for its result."""

_write_failed_at: dict[str, float] = {}
"""Separate from the outages of reads, because a machine that cannot write may need no proof."""
_probes: PerProcess[dict[str, tuple[Future[None], float]]] = PerProcess(dict)
"""The latest probe of each database, and when it started."""


def check_read(alias: str) -> None:
    """Raise `ClusterUnavailable` if a read would make an event loop wait for a known outage."""
    if not (outages.is_known(alias) and is_blocking_event_loop()):
        return
    if has_current_reads(alias) and not is_unchecked() and continues(alias):
        raise _error(alias)


@contextmanager
def writing(alias: str) -> Iterator[None]:
    """Run a write and remember its failure, or raise `ClusterUnavailable` in a known outage."""
    if continues(alias, BRIEF_WAIT_S if is_blocking_event_loop() else OUTAGE_TIMEOUT_S):
        raise _error(alias)
    try:
        yield
    except (ClusterUnavailable, CommitUncertain):
        if alias not in component_overrides:  # An injected fault must not affect later calls.
            _write_failed_at[alias] = time.monotonic()
        raise


def continues(alias: str, wait_s: float = BRIEF_WAIT_S) -> bool:
    """Return whether an outage is known, unless a probe succeeds within `wait_s` of its start."""
    if not _is_known(alias):
        return False
    probe, started_at = _probes.get().get(alias, (None, 0.0))
    if probe is None or probe.done():
        try:
            probe = start_on_helper_thread(partial(_probe, alias))
        except RuntimeError:  # No helper is available after the main thread has exited.
            return False
        started_at = time.monotonic()
        _probes.get()[alias] = (probe, started_at)
    wait([probe], max(0.0, started_at + wait_s - time.monotonic()))
    return _is_known(alias)


def _is_known(alias: str) -> bool:
    age_s = time.monotonic() - _write_failed_at.get(alias, -math.inf)
    return age_s < get_settings().commit_timeout_s or outages.is_known(alias)


def _probe(alias: str) -> None:
    try:
        client = replication_of(connections[alias]).client
        client.refresh(timeout_s=OUTAGE_TIMEOUT_S, may_skip_migration=True, retry=False)
    except ClusterUnavailable:
        _write_failed_at[alias] = time.monotonic()
        if outages.is_known(alias):
            outages.record_failure(alias)
    else:
        _write_failed_at.pop(alias, None)
        outages.record_success(alias)


def _error(alias: str) -> ClusterUnavailable:
    return ClusterUnavailable(
        f"The cache in the database {alias!r} is unavailable, because this machine cannot reach "
        f"its cluster. Nothing was written. To find the cause, {instruction('status')}."
    )
