"""Celery integration: a broker, a highly available scheduler and a transactional outbox.

This app requires Celery. The rest of raftdjango works without it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.celery import broker

if TYPE_CHECKING:
    from raftdjango.celery.changes import on_change
    from raftdjango.celery.outbox import send
    from raftdjango.celery.scheduler import Scheduler

__all__ = ["Scheduler", "on_change", "send"]

broker.register()


def __getattr__(name: str) -> Any:
    """Import the public names lazily, since Django imports this package before loading models."""
    if name == "Scheduler":
        from raftdjango.celery.scheduler import Scheduler

        return Scheduler
    if name == "on_change":
        from raftdjango.celery.changes import on_change

        return on_change
    if name == "send":
        from raftdjango.celery.outbox import send

        return send
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
