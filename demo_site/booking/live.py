"""Server-sent events that keep the seating plan on an event's page up to date.

A stream starts with the current plan, and sends it again after each change. A browser that has been
disconnected, for however long and from whichever machine, therefore only needs to reconnect.

Each stream occupies a thread while it waits, but it holds no transaction or lock. `live.js` closes
the stream while the page is hidden. A site with many concurrent visitors should use `awatch()` with
an ASGI server instead.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.db import connection
from django.http import StreamingHttpResponse
from django.template.loader import render_to_string
from django.utils import timezone
from django.views.decorators.http import require_GET

from demo_site.booking.models import Event
from demo_site.booking.seats import SEATS_PER_BOOKING_MAX
from raftdjango.events import watch
from raftdjango.exceptions import ChangesLost, ClusterUnavailable, CommitUncertain

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

HEARTBEAT_INTERVAL_S = 5.0
"""Maximum interval between writes to a stream. Only a write can detect a disconnected browser."""
STREAM_DURATION_S = 60.0
"""How long a stream stays open. The browser reconnects automatically when the stream closes."""


def seating_context(event: Event, user_id: int | None) -> dict[str, Any]:
    """Return the template context for the parts of an event's page that change."""
    owners = dict(event.bookings.values_list("seat", "user_id"))
    return {
        "event": event,
        "seats": [
            {"number": number, "state": _seat_state(owners.get(number), user_id)}
            for number in range(1, event.seats + 1)
        ],
        "is_live": hasattr(connection, "replication"),  # Plain SQLite cannot be watched.
        "is_logged_in": user_id is not None,
        "over": event.starts_at < timezone.now(),
        "counts": range(1, min(SEATS_PER_BOOKING_MAX, event.seats_left) + 1),
        "seats_max": SEATS_PER_BOOKING_MAX,
    }


def _seat_state(owner: int | None, user_id: int | None) -> str:
    if owner is None:
        return "free"
    return "mine" if owner == user_id else "taken"


@require_GET
def changes(request: HttpRequest, event_id: int) -> HttpResponseBase:
    """Stream the event's seating plan, now and after each change."""
    return StreamingHttpResponse(
        _messages(event_id, request.user.pk),
        content_type="text/event-stream",
        headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
    )


def _messages(event_id: int, user_id: int | None) -> Iterator[str]:
    yield "retry: 500\n\n"
    deadline = time.monotonic() + STREAM_DURATION_S
    # These errors end the stream, and the browser then starts a new one.
    with suppress(ChangesLost, ClusterUnavailable, CommitUncertain):
        # Start to watch before reading the rows, so that no change is missed. Watching Event is
        # sufficient because every booking and cancellation updates `seats_taken`.
        events = watch(Event, timeout=HEARTBEAT_INTERVAL_S)
        yield _plan_message(event_id, user_id)
        while time.monotonic() < deadline:
            change = next(events, None)
            if change is not None and (change.pk == event_id or change.action == "reset"):
                yield _plan_message(event_id, user_id)
            else:
                yield ": heartbeat\n\n"


def _plan_message(event_id: int, user_id: int | None) -> str:
    event = Event.objects.filter(pk=event_id).first()
    context = seating_context(event, user_id) if event else {}
    html = render_to_string("booking/_live.html", context)
    return f"data: {json.dumps(html)}\n\n"  # JSON keeps the message on one line.
