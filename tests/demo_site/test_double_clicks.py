"""A form that is submitted twice takes effect once, and both requests report the success."""

from __future__ import annotations

from typing import Any
from unittest import mock

from django.contrib.auth.models import User
from django.test import Client, TestCase
from django.urls import reverse

from demo_site.booking.models import Booking, Event
from tests.demo_site.world import make_event, make_user

ACCOUNT = {"username": "cleo", "password1": "secret", "password2": "secret"}


class BookingTests(TestCase):
    def setUp(self) -> None:
        self.event = make_event(seats=4)
        self.client.force_login(make_user())
        self.open_page()

    def open_page(self) -> None:
        self.page_key = self.client.get(self.event.get_absolute_url()).context.get("page_key", "")

    def post(self, name: str, pk: int, **data: Any) -> str:
        response = self.client.post(reverse(name, args=[pk]), data, follow=True)
        (message,) = response.context["messages"]
        return str(message)

    def book(self, **choice: Any) -> str:
        return self.post("booking:book", self.event.pk, page_key=self.page_key, **choice)

    def test_any_seats_are_booked_once_even_if_they_were_the_last(self) -> None:
        for count, seats in ((1, "seat 1"), (3, "seats 2, 3, 4")):
            for _ in range(2):
                assert self.book(how="any", count=count) == f"You booked {seats} for Owls."
        assert Booking.objects.count() == Event.objects.get().seats_taken == 4

    def test_selected_seats_are_not_reported_as_taken(self) -> None:
        for _ in range(2):
            assert self.book(how="picked", seat=[3, 1]) == "You booked seats 1, 3 for Owls."

    def test_the_same_choice_from_a_new_page_or_by_another_user_is_a_new_order(self) -> None:
        self.book(how="any", count=1)
        self.open_page()
        assert "seat 2" in self.book(how="any", count=1)
        self.client.force_login(make_user("ben"))
        assert "seat 3" in self.book(how="any", count=1)

    def test_paying_and_canceling_can_be_repeated(self) -> None:
        self.book(how="any", count=1)
        pk = Booking.objects.get().pk
        for name, words in (("booking:pay", "You have paid"), ("booking:cancel", "been canceled")):
            for _ in range(2):
                assert words in self.post(name, pk)
        assert Event.objects.get().seats_taken == 0


class AccountTests(TestCase):
    def test_the_second_request_logs_in_to_the_new_account(self) -> None:
        for client in (Client(), Client()):
            self.assertContains(client.post("/sign-up/", ACCOUNT, follow=True), "Log out cleo")
        assert User.objects.count() == 1

    def test_a_name_that_is_taken_needs_its_password(self) -> None:
        make_user("cleo")
        for data in (ACCOUNT, {"username": "cleo"}):
            self.assertContains(self.client.post("/sign-up/", data), "already exists")
        assert not self.client.session.keys()

    def sign_up_while_a_rival_takes(self, name: str) -> None:
        def hash_password(password: str) -> str:
            User.objects.get_or_create(username=name)
            return "hash"

        with mock.patch("django.contrib.auth.base_user.make_password", hash_password):
            self.assertContains(self.client.post("/sign-up/", ACCOUNT), "already exists")
        assert User.objects.get().username == name

    def test_a_name_that_is_taken_after_validation_is_a_form_error(self) -> None:
        self.sign_up_while_a_rival_takes("cleo")

    def test_names_that_are_taken_at_the_same_time_differ_in_more_than_case(self) -> None:
        self.sign_up_while_a_rival_takes("CLEO")

    def test_a_slow_double_click_survives_the_new_csrf_cookie(self) -> None:
        login = {"username": "cleo", "password": "secret", "next": "/bookings/"}
        for url, fields, target in (("/sign-up/", ACCOUNT, "/"), ("/login/", login, "/bookings/")):
            client = Client(enforce_csrf_checks=True)
            data = {**fields, "csrfmiddlewaretoken": str(client.get(url).context["csrf_token"])}
            for _ in range(2):
                self.assertRedirects(client.post(url, data), target)
            assert client.post(url, {**data, "username": "ben"}).status_code == 403
            assert client.post("/logout/", data).status_code == 403
