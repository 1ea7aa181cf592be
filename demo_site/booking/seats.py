"""Booking a seat, so that none is ever sold twice.

Two people may book one seat on two nodes at the same moment.  Their transactions take turns, so the second
sees the first one's booking.  If one loses the write lock on its way, as it does with the leader, it may raise
`TransactionConflict`, and `atomic_retry` runs it again.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from django.utils import timezone

from demo_site.booking.mail import mail_ticket
from demo_site.booking.models import Booking, Event
from raftdjango.celery import send
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Collection

    from django.contrib.auth.models import User

SEATS_PER_BOOKING_MAX = 6
PAY_WITHIN = timedelta(minutes=10)


class SeatsGone(Exception):
    """The seats asked for are not free; the message tells the user so."""


@atomic_retry
def book_seats(event_id: int, user: User, seats: Collection[int]) -> list[Booking]:
    """Take exactly these seats, or none of them."""
    event = Event.objects.select_for_update().get(pk=event_id)
    if not seats or not all(1 <= seat <= event.seats for seat in seats):
        raise SeatsGone(f"Choose seats from 1 to {event.seats}.")
    if taken := sorted(event.bookings.filter(seat__in=seats).values_list("seat", flat=True)):
        names = ", ".join(map(str, taken))
        raise SeatsGone(f"Another visitor was faster: seat {names} is taken. Choose another.")
    return _take(event, user, seats)


@atomic_retry
def book_any_seats(event_id: int, user: User, count: int) -> list[Booking]:
    """Take the first `count` free seats, or none if so many are not left."""
    event = Event.objects.select_for_update().get(pk=event_id)
    taken = set(event.bookings.values_list("seat", flat=True))
    free = [seat for seat in range(1, event.seats + 1) if seat not in taken]
    if count < 1 or len(free) < count:
        raise SeatsGone(f"Only {len(free)} seats are left." if free else "Sold out.")
    return _take(event, user, free[:count])


@atomic_retry
def cancel(booking_id: int, user: User) -> Event:
    """Give one of the user's own seats back; `Booking.DoesNotExist` if it is not theirs."""
    booking = Booking.objects.get(pk=booking_id, user=user)
    event = Event.objects.select_for_update().get(pk=booking.event_id)
    _give_back(event, [booking.pk])
    return event


@atomic_retry
def pay(booking_id: int, user: User) -> Booking:
    """Mark one of the user's seats as paid.  The ticket is mailed if this is committed, and only then."""
    booking = Booking.objects.select_for_update().get(pk=booking_id, user=user)
    if booking.paid_at is None:
        booking.paid_at = timezone.now()
        booking.save(update_fields=["paid_at"])
        send(mail_ticket.s(booking.pk))
    return booking


@atomic_retry
def expire(event_id: int) -> int:
    """Give back an event's seats that were not paid in time; how many."""
    event = Event.objects.select_for_update().get(pk=event_id)
    unpaid = event.bookings.filter(paid_at=None, booked_at__lt=timezone.now() - PAY_WITHIN)
    return _give_back(event, list(unpaid.values_list("pk", flat=True)))


def _give_back(event: Event, bookings: Collection[int]) -> int:
    """Delete bookings and correct the event's count; the caller holds the event."""
    Booking.objects.filter(pk__in=bookings).delete()
    event.seats_taken -= len(bookings)
    event.save(update_fields=["seats_taken"])
    return len(bookings)


def _take(event: Event, user: User, seats: Collection[int]) -> list[Booking]:
    """Write the bookings and the event's new count; the caller holds the event."""
    event.seats_taken += len(seats)
    event.save(update_fields=["seats_taken"])
    return Booking.objects.bulk_create(
        [Booking(event=event, user=user, seat=seat) for seat in sorted(seats)]
    )
