"""The admin keeps an event, its bookings and its count of taken seats consistent."""

from __future__ import annotations

from typing import Any

from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse

from demo_site.booking.models import Booking, Event
from demo_site.booking.seats import book_seats
from tests.demo_site.world import make_event, make_user


class EventAdminTests(TestCase):
    def setUp(self) -> None:
        self.event = make_event(seats=10)
        self.bookings = book_seats(self.event.pk, make_user(), [1, 2, 7])
        self.client.force_login(User.objects.create_superuser("admin"))

    def save(self, url: str, seats: object) -> Any:
        fields = {"city": self.event.city_id, "kind": "talk", "title": "Bats", "seats": seats}
        return self.client.post(
            url, {**fields, "starts_at_0": "2040-01-01", "starts_at_1": "20:00"}
        )

    def set_seats(self, seats: object) -> Any:
        return self.save(reverse("admin:booking_event_change", args=[self.event.pk]), seats)

    def delete(self, row: Booking | Event) -> None:
        url = reverse(f"admin:booking_{row._meta.model_name}_delete", args=[row.pk])
        assert self.client.post(url, {"post": "yes"}).status_code == 302

    def test_an_event_keeps_the_seats_that_are_booked(self) -> None:
        for seats in (6, 2):
            self.assertContains(self.set_seats(seats), "Seat 7 is booked.")
        assert self.set_seats(7).status_code == 302
        self.delete(self.bookings[-1])
        assert self.set_seats(2).status_code == 302
        assert Event.objects.values_list("seats", "seats_taken").get() == (2, 2)

    def test_an_invalid_number_of_seats_is_a_form_error(self) -> None:
        for seats in ("", "x", 0, -1, 10**30):
            assert "seats" in self.set_seats(seats).context["adminform"].errors

    def test_an_event_can_be_added(self) -> None:
        assert self.save(reverse("admin:booking_event_add"), 5).status_code == 302

    def test_a_booking_can_be_added_only_for_a_free_seat(self) -> None:
        url = reverse("admin:booking_booking_add")
        data = {"event": self.event.pk, "user": self.bookings[0].user_id, "seat": 10}
        for wrong in ({"seat": 0}, {"seat": 7}, {"seat": 11}, {"seat": ""}, {"event": ""}):
            assert self.client.post(url, data | wrong).context["adminform"].errors
        assert self.client.post(url, data).status_code == 302
        assert Event.objects.get().seats_taken == Booking.objects.count() == 4

    def test_an_event_is_deleted_with_its_bookings(self) -> None:
        self.delete(self.event)
        assert not Booking.objects.exists()
