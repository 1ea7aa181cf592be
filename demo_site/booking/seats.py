"""Books, cancels and expires seats, so that no seat is ever sold twice.

Two people may book one seat on two nodes at the same moment. The write lock runs their transactions
one after the other, so the second sees the first one's booking. A transaction that loses the write
lock, for example when the leader changes, may raise `TransactionConflict`, and `atomic_retry` then
runs it again.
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
    """The requested seats are not available. The message is meant for the visitor."""


@atomic_retry
def book_seats(event_id: int, user: User, seats: Collection[int]) -> list[Booking]:
    """Book all of these seats, or raise `SeatsGone` and book none."""
    event = Event.objects.select_for_update().get(pk=event_id)
    if not seats or not all(1 <= seat <= event.seats for seat in seats):
        raise SeatsGone(f"Choose seats from 1 to {event.seats}.")
    if taken := sorted(event.bookings.filter(seat__in=seats).values_list("seat", flat=True)):
        names = ", ".join(map(str, taken))
        raise SeatsGone(f"Another visitor was faster: seat {names} is taken. Choose another.")
    return _create_bookings(event, user, seats)


@atomic_retry
def book_any_seats(event_id: int, user: User, count: int) -> list[Booking]:
    """Book the first `count` free seats, or raise `SeatsGone` if too few are left."""
    event = Event.objects.select_for_update().get(pk=event_id)
    taken = set(event.bookings.values_list("seat", flat=True))
    free = [seat for seat in range(1, event.seats + 1) if seat not in taken]
    if count < 1 or len(free) < count:
        raise SeatsGone(f"Only {len(free)} seats are left." if free else "Sold out.")
    return _create_bookings(event, user, free[:count])


@atomic_retry
def cancel(booking_id: int, user: User) -> Event:
    """Cancel one of the user's bookings. Raise `Booking.DoesNotExist` if it is not the user's."""
    booking = Booking.objects.get(pk=booking_id, user=user)
    event = Event.objects.select_for_update().get(pk=booking.event_id)
    _delete_bookings(event, [booking.pk])
    return event


@atomic_retry
def pay(booking_id: int, user: User) -> Booking:
    """Mark one of the user's bookings as paid, and mail the ticket if and only if that commits."""
    booking = Booking.objects.select_for_update().get(pk=booking_id, user=user)
    if booking.paid_at is None:
        booking.paid_at = timezone.now()
        booking.save(update_fields=["paid_at"])
        send(mail_ticket.s(booking.pk))
    return booking


@atomic_retry
def expire(event_id: int) -> int:
    """Cancel an event's bookings that were not paid in time, and return their number."""
    event = Event.objects.select_for_update().get(pk=event_id)
    unpaid = event.bookings.filter(paid_at=None, booked_at__lt=timezone.now() - PAY_WITHIN)
    return _delete_bookings(event, list(unpaid.values_list("pk", flat=True)))


def _delete_bookings(event: Event, bookings: Collection[int]) -> int:
    """Delete bookings and update the event's count. The caller must have locked the event's row."""
    Booking.objects.filter(pk__in=bookings).delete()
    event.seats_taken -= len(bookings)
    event.save(update_fields=["seats_taken"])
    return len(bookings)


def _create_bookings(event: Event, user: User, seats: Collection[int]) -> list[Booking]:
    """Create bookings and update the event's count. The caller must have locked the event's row."""
    event.seats_taken += len(seats)
    event.save(update_fields=["seats_taken"])
    return Booking.objects.bulk_create(
        [Booking(event=event, user=user, seat=seat) for seat in sorted(seats)]
    )
