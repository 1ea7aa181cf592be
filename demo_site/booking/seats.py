"""Transactions that book, pay for and release seats without ever selling a seat twice.

Two visitors may try to book the same seat on different nodes at the same time. The cluster-wide
write lock serializes their transactions, so the second transaction sees the booking made by the
first. A transaction that loses the write lock, for example because the leader changes, may raise
`TransactionConflict`. In that case, `atomic_retry` runs the function again.

The same request may also arrive twice, for example after a double click. Each function therefore
checks, inside its transaction, whether its work is already done. An order for seats is recognized
by its `order_key`, which is saved with the bookings.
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
    from uuid import UUID

    from django.contrib.auth.models import User

SEATS_PER_BOOKING_MAX = 6
PAYMENT_TIMEOUT = timedelta(minutes=10)


class SeatsUnavailable(Exception):
    """The requested seats are not available. The message is displayed to the visitor."""


@atomic_retry
def book_seats(
    event_id: int, user: User, seats: Collection[int], order_key: UUID | None = None
) -> list[Booking]:
    """Book all of the given seats, or raise `SeatsUnavailable` without booking any."""
    event = Event.objects.select_for_update().get(pk=event_id)
    if booked := _already_booked(event, user, order_key):
        return booked
    seats = set(seats)  # A request may name the same seat more than once.
    if not seats or not all(1 <= seat <= event.seats for seat in seats):
        raise SeatsUnavailable(f"Choose seat numbers from 1 to {event.seats}.")
    taken = sorted(event.bookings.filter(seat__in=seats).values_list("seat", flat=True))
    if len(taken) == 1:
        raise SeatsUnavailable(f"Sorry, seat {taken[0]} is taken. Please choose another seat.")
    if taken:
        numbers = ", ".join(map(str, taken))
        raise SeatsUnavailable(f"Sorry, seats {numbers} are taken. Please choose other seats.")
    _check_seats_left(event, len(seats))
    return _create_bookings(event, user, seats, order_key)


@atomic_retry
def book_any_seats(
    event_id: int, user: User, count: int, order_key: UUID | None = None
) -> list[Booking]:
    """Book the first `count` free seats, or raise `SeatsUnavailable` if too few are left."""
    event = Event.objects.select_for_update().get(pk=event_id)
    if booked := _already_booked(event, user, order_key):
        return booked
    _check_seats_left(event, count)
    taken = set(event.bookings.values_list("seat", flat=True))
    free = [seat for seat in range(1, event.seats + 1) if seat not in taken]
    return _create_bookings(event, user, free[:count], order_key)


@atomic_retry
def cancel(booking_id: int, user: User) -> None:
    """Cancel a booking, unless it is already gone.

    Raise `Booking.DoesNotExist` if the booking belongs to another user.
    """
    booking = Booking.objects.filter(pk=booking_id).first()
    if booking is None:
        return
    if booking.user_id != user.pk:
        raise Booking.DoesNotExist(f"{user} has no booking {booking_id}.")
    booking.delete()


@atomic_retry
def pay(booking_id: int, user: User) -> Booking:
    """Mark one of the user's bookings as paid and queue the task that emails the ticket.

    The task is queued as part of the transaction, so it runs if and only if the payment commits.
    """
    booking = Booking.objects.select_for_update().get(pk=booking_id, user=user)
    if booking.paid_at is None:
        booking.paid_at = timezone.now()
        booking.save(update_fields=["paid_at"])
        send(mail_ticket.s(booking.pk))
    return booking


@atomic_retry
def expire(event_id: int) -> int:
    """Cancel an event's overdue unpaid bookings and return how many were canceled."""
    event = Event.objects.select_for_update().get(pk=event_id)
    unpaid = event.bookings.filter(paid_at=None, booked_at__lt=timezone.now() - PAYMENT_TIMEOUT)
    deleted_count, _ = unpaid.delete()
    return deleted_count


def _already_booked(event: Event, user: User, order_key: UUID | None) -> list[Booking]:
    """Return the bookings that an earlier request with the same key has created."""
    if order_key is None:
        return []
    return list(event.bookings.filter(user=user, order_key=order_key))


def _check_seats_left(event: Event, count: int) -> None:
    left = event.seats - event.bookings.count()
    if left <= 0:
        raise SeatsUnavailable("This event is sold out.")
    if not 1 <= count <= left:
        if left == 1:
            raise SeatsUnavailable("Only 1 seat is left.")
        raise SeatsUnavailable(f"Only {left} seats are left.")


def _create_bookings(
    event: Event, user: User, seats: Collection[int], order_key: UUID | None
) -> list[Booking]:
    """Create bookings and update `seats_taken`. The caller must have locked the event's row."""
    bookings = Booking.objects.bulk_create(
        [Booking(event=event, user=user, seat=seat, order_key=order_key) for seat in sorted(seats)]
    )
    Event.objects.filter(pk=event.pk).recount_seats()
    return bookings
