"""The response to a request whose body does not fit on the disk."""

from __future__ import annotations

import logging

logger = logging.getLogger(__name__)

BODY = b"The server has no room for this request. Try again later.\n"


def log_rejection(path: str, error: OSError) -> None:
    """Tell the operator which disk is full. The visitor must not see the directory's name."""
    logger.error("A request for %r failed because a temporary file did not fit. %s", path, error)
