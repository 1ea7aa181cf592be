"""Detects poison messages that crash a worker during decoding, for example by exhausting memory.

Celery decodes a message as soon as it is prefetched, but a task that was merely prefetched is not
blamed for its worker's death. A poison message would therefore crash one worker after another.

To prevent this, every message that a dead worker had prefetched must pass a *poison check*. The
next worker decodes these messages one at a time. *Before* decoding a message, it increments the
message's crash count (`QueuedTask.deaths`) and commits. If the worker survives, it restores the
previous count. No tasks are started during the check, because a crash caused by such a task would
be blamed on the message being decoded.

The updates set absolute values, so they are safe to repeat after an uncertain commit.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.celery.broker import queues

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.celery.broker.holder import HeldMessage


class PoisonCheck(Enum):
    """The current stage of the check for a suspected poison message."""

    WAITING = auto()
    DECODING = auto()
    """The incremented crash count has been committed, so the channel may deliver the message."""
    PASSED = auto()
    """The message has been decoded, but its crash count has not been restored yet."""


def is_in_progress(messages: Iterable[HeldMessage]) -> bool:
    """Return whether any suspected poison message has yet to be decoded."""
    return any(
        held.poison_check in {PoisonCheck.WAITING, PoisonCheck.DECODING}
        and held.disposition is None
        for held in messages
    )


def next_to_decode(messages: Iterable[HeldMessage]) -> HeldMessage | None:
    """Return the next suspected poison message to decode.

    Return None if there is no such message, or if another message is still being decoded.
    """
    unsettled = [held for held in messages if held.disposition is None]
    if any(held.poison_check is PoisonCheck.DECODING for held in unsettled):
        return None
    return next((held for held in unsettled if held.poison_check is PoisonCheck.WAITING), None)


def increment_crash_count(using: str, holder: str, held: HeldMessage) -> None:
    """Increment the crash count of a message that is about to be decoded."""
    queues.still_held_by(using, holder, [held.key]).update(deaths=held.deaths + 1)


def restore_crash_count(using: str, holder: str, held: HeldMessage) -> None:
    """Undo `increment_crash_count()`.

    A message that has not been decoded yet remains a suspected poison message.
    """
    error = "" if held.poison_check is PoisonCheck.PASSED else queues.PREFETCHED_AT_DEATH
    queues.still_held_by(using, holder, [held.key]).update(deaths=held.deaths, error=error)
