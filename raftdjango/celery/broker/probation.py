"""Finds a message that kills its worker while it is decoded, for example by exhausting memory.

Celery decodes a message as soon as it is prefetched, and a prefetched task is not blamed for its
worker's death. Such a message would therefore kill every worker in turn.

So the messages that a dead worker had prefetched are on probation. The next worker decodes them one
at a time, and commits a death for each *before* it does so. If it survives, it withdraws that death.
It starts no task meanwhile, because that task's crash would be blamed on the message.

The writes set absolute values, so they can be repeated after an uncertain commit.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.celery.broker import queues

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.celery.broker.holder import Held


class Probation(Enum):
    """How far a message on probation has come."""

    WAITING = auto()
    DECODING = auto()
    """The death is committed, and the channel may deliver the message."""
    PASSED = auto()
    """The message is decoded, and the death has yet to be withdrawn."""


def is_under_way(messages: Iterable[Held]) -> bool:
    """Return whether a message on probation has yet to be decoded."""
    return any(
        held.probation in {Probation.WAITING, Probation.DECODING} and not held.end
        for held in messages
    )


def next_to_decode(messages: Iterable[Held]) -> Held | None:
    """Return the first message that waits for its probation, unless another is being decoded."""
    live = [held for held in messages if not held.end]
    if any(held.probation is Probation.DECODING for held in live):
        return None
    return next((held for held in live if held.probation is Probation.WAITING), None)


def count_death(using: str, holder: str, held: Held) -> None:
    """Count a death for a message that is about to be decoded."""
    queues.own(using, holder, [held.key]).update(deaths=held.deaths + 1)


def withdraw_death(using: str, holder: str, held: Held) -> None:
    """Undo `count_death`. A message that has not been decoded stays on probation."""
    error = "" if held.probation is Probation.PASSED else queues.PREFETCHED_AT_DEATH
    queues.own(using, holder, [held.key]).update(deaths=held.deaths, error=error)
