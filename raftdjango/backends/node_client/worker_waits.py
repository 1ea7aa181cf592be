"""Makes a task queue's worker wait through an outage, where other code gets `ClusterUnavailable`.

An error would lose the task, and a worker without a majority would empty a shared queue by failing
one task after another. Running the task again is no remedy, because it may already have sent an
email. So the task pauses at the query that needs proof, and continues when the cluster is back.
A process that is still loading pauses too, because it could only exit.
"""

from __future__ import annotations

import math
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.loading import is_loading

if TYPE_CHECKING:
    from collections.abc import Iterator

LOADING_TIMEOUT_S = 600.0

_is_in_worker = ContextVar("raftdjango_is_in_worker", default=False)


@contextmanager
def outlasting_outages() -> Iterator[None]:
    """Make each wait for current data in a block last until it succeeds."""
    token = _is_in_worker.set(True)
    try:
        yield
    finally:
        _is_in_worker.reset(token)


def pause_limit_s() -> float:
    """Return for how long the caller repeats a wait that has failed."""
    if _is_in_worker.get():
        return math.inf
    return LOADING_TIMEOUT_S if is_loading() else 0.0
