"""Says what the author of a view, task or command can do about its use of the write lock."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext_lazy as _

if TYPE_CHECKING:
    from django.utils.functional import _StrPromise

    from raftdjango.node.status.activity.meter import Tally

LONG_S = 0.2
"""Others notice a hold of this length."""
CROWDING_SHARE = 0.2
"""A caller that has the lock for this share of the time limits all others, however briefly."""
WHOLE_BY_DESIGN = frozenset({"command migrate", "command loaddata"})

BY_DESIGN = _(
    "It keeps the lock until it is done, and all other writes wait. Run it when the site is quiet."
)
IDLE = _(
    "It does other work inside a transaction. Move calls to other services and long computations "
    "out of atomic(), or into transaction.on_commit()."
)
BUSY = _(
    "It executes SQL for a long time in one transaction. Split that into several, use "
    "bulk_create() and update() in place of loops, and check its queries for missing indexes."
)
FREQUENT = _(
    "Its transactions are short, but so many that they fill the lock's time. Write several rows "
    'in each, and give those that mostly read transaction_mode("DEFERRED").'
)
BY_EVENT = {
    "lost_waiting": _(
        "It gave the lock up to wait for locked rows, another database or the local file. Write to "
        "the databases in the order of DATABASES, and keep select_for_update() blocks short."
    ),
    "conflict_deferred": _(
        "It read without the lock, and another write came first. Give it "
        'transaction_mode("IMMEDIATE"), or write on POST only: with ATOMIC_REQUESTS, a GET reads '
        "without the lock."
    ),
    "conflict_no_mode": _(
        "What it had read was changed while it was without the lock. With "
        'transaction_mode("IMMEDIATE") the others wait; with atomic_retry it runs again.'
    ),
    "conflict_immediate": _(
        'What it had read was changed after it had yielded the lock, although it is "IMMEDIATE". '
        "Shorten it, give transaction_mode() a longer timeout, or run it with atomic_retry."
    ),
    "conflict_local_file": _(
        "Another program had locked the database file on its machine. Write to that file only "
        "through Django."
    ),
    "gave_up": _(
        "It waited for the lock in vain. The cause is another transaction that kept it, or an "
        "outage."
    ),
}
OUTAGE = _(
    "It lost the lock because the leader changed, a raftnode restarted or its process stood "
    "still. With atomic_retry or RetryMiddleware it survives a conflict that follows."
)


def advise(name: str, tally: Tally, period_s: float) -> list[_StrPromise]:
    """Return the advice that fits what a caller has done in a period. It may need none."""
    events, advice = tally.events, []
    is_long = tally.longest_s >= LONG_S
    is_crowding = tally.held_s >= CROWDING_SHARE * max(period_s, 60)
    # Short holds have no pauses that could be seen, so many of them must not hide a long one's.
    is_idle = (is_long and tally.idle_s >= tally.longest_s / 2) or (
        is_crowding and tally.idle_s >= tally.held_s / 2
    )
    if name in WHOLE_BY_DESIGN:
        advice += [BY_DESIGN] * is_long
    else:
        is_busy = events["lost_busy"] or events["conflict_too_long"]
        if is_idle or events["lost_idle"]:
            advice.append(IDLE)
        if is_busy or (is_long and not advice):
            advice.append(BUSY)
        if is_crowding and not advice:
            advice.append(FREQUENT)
    advice += [text for event, text in BY_EVENT.items() if events[event]]
    if events["lost_outage"] or events["conflict_outage"]:
        advice.append(OUTAGE)
    return advice
