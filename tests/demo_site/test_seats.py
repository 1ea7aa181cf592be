"""A booking gets all of its seats or none, and no seat is booked twice."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier

import pytest
from django.core import mail
from django.db import IntegrityError, connection, transaction
from django.test import TestCase, TransactionTestCase
from django.utils import timezone

from demo_site.booking.mail import mail_ticket
from demo_site.booking.models import Booking, Event
from demo_site.booking.seats import SeatsUnavailable, book_any_seats, book_seats, cancel, pay
from demo_site.booking.tasks import expire_unpaid, recount_seats
from raftdjango.celery.models import Message
from tests.demo_site.world import make_event, make_user


class SeatsTests(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        cls.event = make_event(seats=4)
        cls.ana, cls.ben = make_user("ana"), make_user("ben")

    def taken(self) -> list[int]:
        """Return the booked seats, and check that the event's counter agrees."""
        seats = sorted(Booking.objects.filter(event=self.event).values_list("seat", flat=True))
        assert Event.objects.get(pk=self.event.pk).seats_taken == len(seats)
        return seats

    def test_picked_seats_are_booked(self) -> None:
        booked = book_seats(self.event.pk, self.ana, [3, 2])
        assert [(b.seat, b.user) for b in booked] == [(2, self.ana), (3, self.ana)]
        assert self.taken() == [2, 3]

    def test_booking_fails_entirely_if_one_seat_is_taken(self) -> None:
        book_seats(self.event.pk, self.ana, [2])
        with pytest.raises(SeatsUnavailable, match="seat 2 is taken"):
            book_seats(self.event.pk, self.ben, [1, 2])
        assert self.taken() == [2]

    def test_booking_rejects_invalid_seat_numbers(self) -> None:
        for seats in ([], [0], [5], [1, 5]):
            with pytest.raises(SeatsUnavailable, match="from 1 to 4"):
                book_seats(self.event.pk, self.ana, seats)
        assert self.taken() == []

    def test_any_seats_fill_gaps(self) -> None:
        book_seats(self.event.pk, self.ana, [1, 3])
        assert [b.seat for b in book_any_seats(self.event.pk, self.ben, 2)] == [2, 4]

    def test_booking_more_seats_than_remain_books_none(self) -> None:
        book_any_seats(self.event.pk, self.ana, 3)
        with pytest.raises(SeatsUnavailable, match="Only 1 seat is"):
            book_any_seats(self.event.pk, self.ben, 2)
        book_any_seats(self.event.pk, self.ben, 1)
        with pytest.raises(SeatsUnavailable, match="sold out"):
            book_any_seats(self.event.pk, self.ben, 1)
        assert self.taken() == [1, 2, 3, 4]

    def test_cancelled_seat_is_free_again(self) -> None:
        (booking,) = book_seats(self.event.pk, self.ana, [2])
        cancel(booking.pk, self.ana)
        assert self.taken() == []

    def test_canceling_again_leaves_the_next_booking_of_that_seat(self) -> None:
        (booking,) = book_seats(self.event.pk, self.ana, [2])
        cancel(booking.pk, self.ana)
        book_seats(self.event.pk, self.ana, [2])
        cancel(booking.pk, self.ana)
        assert self.taken() == [2]

    def test_bookings_that_return_without_their_counter_are_counted(self) -> None:
        """An undo that skips conflicts can do this, even after the event has lost seats."""
        Booking.objects.bulk_create(
            Booking(event=self.event, user=self.ben, seat=n) for n in (1, 9)
        )
        with pytest.raises(SeatsUnavailable, match="Only 2 seats"):
            book_seats(self.event.pk, self.ana, [2, 3, 4])
        book_any_seats(self.event.pk, self.ana, 1)
        assert self.taken() == [1, 2, 9]

    def test_the_periodic_recount_changes_only_the_wrong_counts(self) -> None:
        book_seats(make_event("Right").pk, self.ana, [1, 2])
        make_event("Too high", seats_taken=3)
        Booking.objects.bulk_create(
            Booking(event=self.event, user=self.ben, seat=seat) for seat in range(1, 6)
        )
        assert [recount_seats(), recount_seats()] == [2, 0]
        counts = dict(Event.objects.values_list("title", "seats_taken"))
        assert counts == {"Owls": 4, "Right": 2, "Too high": 0}

    def test_deleting_a_user_frees_their_seats(self) -> None:
        book_seats(self.event.pk, self.ana, [1, 2])
        book_seats(self.event.pk, self.ben, [3])
        self.ana.delete()
        assert self.taken() == [3]

    def test_a_user_cannot_cancel_for_others(self) -> None:
        (booking,) = book_seats(self.event.pk, self.ana, [2])
        with pytest.raises(Booking.DoesNotExist):
            cancel(booking.pk, self.ben)
        assert self.taken() == [2]

    def test_database_constraints_prevent_double_booking_and_overbooking(self) -> None:
        """The constraints also stop code that bypasses `seats.py`."""
        Booking.objects.create(event=self.event, seat=1, user=self.ana)
        with pytest.raises(IntegrityError), transaction.atomic():
            Booking.objects.create(event=self.event, seat=1, user=self.ben)
        with pytest.raises(IntegrityError), transaction.atomic():
            Event.objects.filter(pk=self.event.pk).update(seats_taken=5)


class PayTests(TestCase):
    def setUp(self) -> None:
        self.event = make_event(seats=4)
        self.ana = make_user()

    def age(self, booking: Booking, minutes: int) -> None:
        moment = timezone.now() - timedelta(minutes=minutes)
        Booking.objects.filter(pk=booking.pk).update(booked_at=moment)

    def test_unpaid_seats_are_free_again(self) -> None:
        paid, late, fresh = book_seats(self.event.pk, self.ana, [1, 2, 3])
        pay(paid.pk, self.ana)
        self.age(paid, 11)
        self.age(late, 11)
        self.age(fresh, 9)
        assert expire_unpaid() == 1
        assert expire_unpaid() == 0
        assert list(Booking.objects.values_list("seat", flat=True)) == [1, 3]
        self.event.refresh_from_db()
        assert self.event.seats_taken == 2

    def test_a_ticket_is_mailed_once(self) -> None:
        (booking,) = book_seats(self.event.pk, self.ana, [2])
        pay(booking.pk, self.ana)
        pay(booking.pk, self.ana)
        assert Message.objects.get().task == mail_ticket.name
        mail_ticket(booking.pk)
        assert mail.outbox[0].subject == "Your ticket: Owls"
        assert "Seat 2" in mail.outbox[0].body

    def test_no_ticket_is_mailed_for_a_booking_that_was_canceled_meanwhile(self) -> None:
        (booking,) = book_seats(self.event.pk, self.ana, [2])
        cancel(booking.pk, self.ana)
        mail_ticket(booking.pk)
        assert mail.outbox == []


class RaceTests(TransactionTestCase):
    """Concurrent bookings, in which each connection reads from its own snapshot."""

    def race(self, attempts: int, book: Callable[[int], object]) -> list[str]:
        """Run the attempts in concurrent threads, and return their sorted results."""
        start = Barrier(attempts)

        def attempt(number: int) -> str:
            start.wait(30)
            try:
                book(number)
            except SeatsUnavailable:
                return "gone"
            finally:
                connection.close()
            return "booked"

        with ThreadPoolExecutor(attempts) as threads:
            return sorted(threads.map(attempt, range(attempts)))

    def test_concurrent_bookings_of_one_seat_have_one_winner(self) -> None:
        event = make_event(seats=4)
        user = make_user()
        results = self.race(6, lambda number: book_seats(event.pk, user, [3]))
        assert results == ["booked", *["gone"] * 5]
        assert Booking.objects.count() == 1

    def test_concurrent_bookings_do_not_exceed_capacity(self) -> None:
        event = make_event(seats=5)
        user = make_user()
        results = self.race(8, lambda number: book_any_seats(event.pk, user, 1))
        assert results == [*["booked"] * 5, *["gone"] * 3]
        seats = Booking.objects.order_by("seat").values_list("seat", flat=True)
        assert list(seats) == [1, 2, 3, 4, 5]
        assert Event.objects.get().seats_taken == 5
