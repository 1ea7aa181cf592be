"""Makes a task queue's worker wait through an outage, where other code gets `ClusterUnavailable`.

An error would lose the task, and a worker without a majority would empty a shared queue by failing
one task after another. Running the task again is no remedy, because it may already have sent an
email. So the task pauses at the query that needs proof, and continues when the cluster is back.
"""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from raftdjango.client.interface import failure_reason
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.messages.wording import sentence
from raftdjango.wire.legacy_texts import NOTHING_WRITTEN

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

logger = logging.getLogger("raftdjango.client")

RETRY_DELAY_S = 0.5

_is_in_worker = ContextVar("raftdjango_is_in_worker", default=False)


@contextmanager
def outlasting_outages() -> Iterator[None]:
    """Make each wait for current data in a block last until it succeeds."""
    token = _is_in_worker.set(True)
    try:
        yield
    finally:
        _is_in_worker.reset(token)


def wait(prove: Callable[[], None], check_file: Callable[[], None]) -> None:
    """Call `prove`, and in a worker repeat it until it succeeds.

    `check_file` must raise an exception if the connection can never see current data again.
    """
    has_warned = False
    while True:
        try:
            prove()
        except ClusterUnavailable as error:
            if not _is_in_worker.get():
                raise
            check_file()
            if not has_warned:
                has_warned = True
                reason, _ = failure_reason(error)
                logger.warning(
                    "This worker cannot confirm that its data is current, so it pauses until the "
                    "cluster is available. %s",
                    sentence(reason.removeprefix(NOTHING_WRITTEN)),
                )
            time.sleep(RETRY_DELAY_S)
        else:
            return
