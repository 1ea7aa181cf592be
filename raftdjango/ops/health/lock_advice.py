"""Advice on how a view, task or command can reduce contention for the write lock.

The advice is derived from the caller's statistics: how long it held the lock, how much of that time
it spent outside SQL, and how often it lost the lock or ran into a conflict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.text import format_lazy
from django.utils.translation import gettext_lazy as _

from raftdjango.utils.manual import see_help

if TYPE_CHECKING:
    from django.utils.functional import _StrPromise

    from raftdjango.node.status.activity.meter import Tally

LONG_HOLD_THRESHOLD_S = 0.2
"""Holding the write lock for this long causes a noticeable delay for other writers."""
HEAVY_USE_FRACTION = 0.2
"""A caller that holds the write lock for this fraction of the time limits the throughput of all
other writers, even if each of its transactions is short."""
EXPECTED_LONG_HOLDERS = frozenset({"command migrate", "command loaddata"})
"""Callers that are expected to hold the write lock until they finish."""

EXPECTED_LONG_HOLD_ADVICE = _(
    "This command holds the write lock until it finishes, which blocks all other writes. Run it "
    "when traffic is low."
)
IDLE_ADVICE = format_lazy(
    "{} {}",
    _(
        "This code does non-database work inside a transaction. Move calls to other services and "
        "long computations out of atomic(), or into transaction.on_commit(). If they must stay "
        "in the transaction, call yield_lock() before them."
    ),
    see_help("guides/writing-code/wait-inside-a-transaction"),
)
BUSY_ADVICE = _(
    "This code executes SQL for a long time in a single transaction. Split the transaction, use "
    "bulk_create() and update() instead of loops, and check the queries for missing indexes."
)
FREQUENT_ADVICE = _(
    "This code runs so many short transactions that it holds the write lock much of the time. "
    'Write several rows per transaction, and use transaction_mode("DEFERRED") for transactions '
    "that mostly read."
)
ADVICE_BY_EVENT = {
    "lost_waiting": _(
        "A transaction released the write lock to wait for locked rows, another database or the "
        "local database file. Write to databases in the order in which they appear in DATABASES, "
        "and keep select_for_update() blocks short."
    ),
    "conflict_deferred": _(
        "A transaction read data without holding the write lock, and another write committed "
        'first. Use transaction_mode("IMMEDIATE"), or write only in POST requests. With '
        "ATOMIC_REQUESTS, GET requests read without the lock."
    ),
    "conflict_no_mode": _(
        "A transaction was running without the write lock when another write changed data that "
        'the transaction had read. Use KEEP_LOCK or transaction_mode("IMMEDIATE") to make other '
        "writers wait, or atomic_retry to retry the transaction."
    ),
    "conflict_yielded": _(
        "A transaction called yield_lock() or waited, for example in cache.lock(), and data that "
        "it had read was then changed. Read contended rows with select_for_update() before "
        "yield_lock(), or only after the wait."
    ),
    "conflict_immediate": _(
        'A transaction had to yield the write lock despite KEEP_LOCK or its "IMMEDIATE" mode, and '
        "data that it had read was then changed. Shorten the transaction, or pass a longer "
        "timeout to transaction_mode()."
    ),
    "conflict_local_file": _(
        "Another program had locked the local database file. Write to that file only through "
        "Django."
    ),
    "gave_up": _(
        "A transaction timed out waiting for the write lock, either because another transaction "
        "held the lock for too long or because of an outage."
    ),
}
OUTAGE_ADVICE = _(
    "A transaction lost the write lock because the leader changed, a raftnode restarted or the "
    "application process stalled. Use atomic_retry or RetryMiddleware to recover from the "
    "conflicts that this can cause."
)


def advise(name: str, tally: Tally, period_s: float) -> list[_StrPromise]:
    """Return advice for a caller, based on its statistics for the last `period_s` seconds."""
    advice = []
    if name not in EXPECTED_LONG_HOLDERS:
        advice.extend(_hold_time_advice(tally, period_s))
    elif tally.longest_s >= LONG_HOLD_THRESHOLD_S:
        advice.append(EXPECTED_LONG_HOLD_ADVICE)
    advice.extend(text for event, text in ADVICE_BY_EVENT.items() if tally.events[event])
    if tally.events["lost_outage"] or tally.events["conflict_outage"]:
        advice.append(OUTAGE_ADVICE)
    return advice


def _hold_time_advice(tally: Tally, period_s: float) -> list[_StrPromise]:
    """Return advice for a caller that holds the write lock for too long or too often."""
    has_long_hold = tally.longest_s >= LONG_HOLD_THRESHOLD_S
    is_heavy_user = tally.held_s >= HEAVY_USE_FRACTION * max(period_s, 60)
    advice = []
    if _is_idle(tally, has_long_hold=has_long_hold, is_heavy_user=is_heavy_user):
        advice.append(IDLE_ADVICE)
    is_busy = tally.events["lost_busy"] or tally.events["conflict_too_long"]
    if is_busy or (has_long_hold and not advice):
        advice.append(BUSY_ADVICE)
    if is_heavy_user and not advice:
        advice.append(FREQUENT_ADVICE)
    return advice


def _is_idle(tally: Tally, *, has_long_hold: bool, is_heavy_user: bool) -> bool:
    """Return whether a caller spends too much time outside SQL while it holds the write lock."""
    # Short transactions have no measurable idle time, so many of them could mask one long, idle
    # transaction. Compare the idle time with the longest hold as well as with the total hold time.
    if has_long_hold and tally.idle_s >= tally.longest_s / 2:
        return True
    if is_heavy_user and tally.idle_s >= tally.held_s / 2:
        return True
    return bool(tally.events["lost_idle"] or tally.idle_lines)
