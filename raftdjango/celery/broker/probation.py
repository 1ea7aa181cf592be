"""Detects poison messages that crash a worker during decoding, for example by exhausting memory.

Celery decodes a message as soon as it is prefetched, but a task that was merely prefetched is not
blamed for its worker's death. A poison message would therefore crash one worker after another.

To prevent this, the messages that a dead worker had prefetched are put on probation. The next
worker decodes them one at a time, and commits an incremented death count *before* decoding each
message. If the worker survives, it restores the previous count. It starts no tasks during
probation, because a crash caused by such a task would be blamed on the message being decoded.

The updates set absolute values, so they are safe to repeat after an uncertain commit.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.celery.broker import queues

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.celery.broker.holder import HeldMessage


class Probation(Enum):
    """The stage that a message on probation has reached."""

    WAITING = auto()
    DECODING = auto()
    """The incremented death count has been committed, so the channel may deliver the message."""
    PASSED = auto()
    """The message has been decoded, but its death count has not been restored yet."""


def is_in_progress(messages: Iterable[HeldMessage]) -> bool:
    """Return whether any message on probation has yet to be decoded."""
    return any(
        held.probation in {Probation.WAITING, Probation.DECODING} and held.disposition is None
        for held in messages
    )


def next_to_decode(messages: Iterable[HeldMessage]) -> HeldMessage | None:
    """Return the next message on probation, or None if none is waiting or one is being decoded."""
    unsettled = [held for held in messages if held.disposition is None]
    if any(held.probation is Probation.DECODING for held in unsettled):
        return None
    return next((held for held in unsettled if held.probation is Probation.WAITING), None)


def count_death(using: str, holder: str, held: HeldMessage) -> None:
    """Increment the death count of a message that is about to be decoded."""
    queues.still_held_by(using, holder, [held.key]).update(deaths=held.deaths + 1)


def withdraw_death(using: str, holder: str, held: HeldMessage) -> None:
    """Undo `count_death()`. A message that has not been decoded remains on probation."""
    error = "" if held.probation is Probation.PASSED else queues.PREFETCHED_AT_DEATH
    queues.still_held_by(using, holder, [held.key]).update(deaths=held.deaths, error=error)
