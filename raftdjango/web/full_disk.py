"""The space for request bodies, and the response to a request whose body does not fit."""

from __future__ import annotations

import logging

from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files.body_budget import BodyBudget

logger = logging.getLogger(__name__)

BODY = b"The server has no room for this request. Try again later.\n"


def create_budget() -> BodyBudget:
    """Return a budget for the request bodies of one process."""
    return BodyBudget(deploy_settings().max_upload_mb)


def log_rejection(path: str, error: OSError) -> None:
    """Tell the operator which disk is full. The visitor must not see the directory's name."""
    logger.error("A request for %r failed because a temporary file did not fit. %s", path, error)
