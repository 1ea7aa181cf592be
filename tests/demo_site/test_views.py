"""The demo's pages, tested by what a visitor sees and does."""

from __future__ import annotations

import re
from typing import Any
from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse

from demo_site.booking.models import Booking, Event
from demo_site.booking.seats import book_seats
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from tests.demo_site.world import make_city, make_event, make_user
from tests.support.fake_status import LEADER_STATUS, raftnode_says


class PagesTests(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        cls.city = make_city("São Paulo")
        cls.quiet_city = make_city("Quito")
        cls.event = make_event("A Quorum of Owls", city=cls.city, seats=3)
        cls.past = make_event("Yesterday", city=cls.city, days=-1)
        cls.ana = make_user("ana")

    def text(self, url: str, status: int = 200) -> str:
        response = self.client.get(url)
        assert response.status_code == status, response.status_code
        return response.content.decode()

    def book(self, **data: Any) -> str:
        url = reverse("booking:book", args=[self.event.pk])
        response = self.client.post(url, data, follow=True)
        assert response.status_code == 200
        return response.content.decode()

    def test_event_list_shows_only_upcoming_events(self) -> None:
        page = self.text(reverse("booking:events"))
        assert "A Quorum of Owls" in page
        assert "Yesterday" not in page
        assert "only 3 left" in page

    def test_search_by_city_without_accents_title_and_kind(self) -> None:
        url = reverse("booking:events")
        for found in (
            "?q=sao+paulo",
            "?q=QUORUM",
            "?kind=talk",
            "?q=owls&kind=talk",
            "?kind=nonsense",
        ):
            assert "A Quorum of Owls" in self.text(url + found), found
        for missed in ("?q=quito", "?q=owls&kind=sport"):
            assert "A Quorum of Owls" not in self.text(url + missed), missed

    def test_all_link_clears_the_kind_filter(self) -> None:
        """An empty `href` would reload the current page with its filter."""
        page = self.text(reverse("booking:events") + "?kind=talk")
        assert re.search(r'class="chip" href="/\??">All<', page)

    def test_cities_can_be_searched_and_viewed(self) -> None:
        page = self.text(reverse("booking:cities") + "?q=sao")
        assert "São Paulo" in page
        assert "Quito" not in page
        assert "No cities found" in self.text(reverse("booking:cities") + "?q=nowhere")
        assert "A Quorum of Owls" in self.text(self.city.get_absolute_url())
        assert "no upcoming events" in self.text(self.quiet_city.get_absolute_url())
        self.text("/cities/999/", 404)

    def test_search_text_is_escaped(self) -> None:
        assert "<script>alert" not in self.text(
            reverse("booking:events") + "?q=<script>alert(1)</script>"
        )

    def test_visitor_is_asked_to_log_in_and_comes_back(self) -> None:
        assert "Log in to book" in self.text(self.event.get_absolute_url())
        response = self.client.post(reverse("booking:book", args=[self.event.pk]), {"how": "any"})
        assert response.headers["Location"] == f"/login/?next={self.event.get_absolute_url()}"
        data = {"username": "ana", "password": "ana", "next": self.event.get_absolute_url()}
        assert self.client.post(reverse("login"), data).headers["Location"] == data["next"]

    def test_book_picked_seats_and_see_them(self) -> None:
        self.client.force_login(self.ana)
        page = self.book(how="picked", seat=["1", "3"])
        assert "You booked seats 1, 3 for A Quorum of Owls." in page
        assert Booking.objects.filter(user=self.ana).count() == 2
        seats = self.text(self.event.get_absolute_url())
        assert seats.count('class="seat mine"') == 2 + 1  # and one in the legend

    def test_a_user_can_book_any_free_seat(self) -> None:
        self.client.force_login(self.ana)
        assert "You booked seat 1 for" in self.book(how="any", count="1")

    def test_booking_a_taken_seat_shows_an_error(self) -> None:
        book_seats(self.event.pk, make_user("ben"), [2])
        self.client.force_login(self.ana)
        assert "seat 2 is taken" in self.book(how="picked", seat=["2"])

    def test_invalid_booking_form_shows_an_error(self) -> None:
        self.client.force_login(self.ana)
        assert "Select at least one seat" in self.book(how="picked")
        assert "how many" in self.book(how="any")
        for data in (
            {},
            {"how": "x"},
            {"how": "picked", "seat": "99"},
            {"how": "any", "count": "-1"},
        ):
            assert 'class="error"' in self.book(**data), data
        assert Booking.objects.count() == 0

    def test_a_past_event_cannot_be_booked(self) -> None:
        self.client.force_login(self.ana)
        url = reverse("booking:book", args=[self.past.pk])
        response = self.client.post(url, {"how": "any", "count": 1}, follow=True)
        assert "This event is over." in response.content.decode()

    def test_only_its_owner_can_cancel_a_booking(self) -> None:
        (booking,) = book_seats(self.event.pk, self.ana, [1])
        self.client.force_login(make_user("ben"))
        url = reverse("booking:cancel", args=[booking.pk])
        assert self.client.post(url).status_code == 404
        self.client.force_login(self.ana)
        assert "has been canceled" in self.client.post(url, follow=True).content.decode()
        assert Event.objects.get(pk=self.event.pk).seats_taken == 0

    def test_sign_up_creates_and_logs_in_a_user(self) -> None:
        password = "correct horse battery"
        data = {"username": "cleo", "password1": password, "password2": password}
        self.client.post(reverse("booking:sign_up"), data)
        assert self.text(reverse("booking:bookings"))
        assert User.objects.filter(username="cleo").exists()

    def test_changes_need_a_post(self) -> None:
        self.client.force_login(self.ana)
        for name in ("booking:book", "booking:cancel"):
            assert self.client.get(reverse(name, args=[1])).status_code == 405


class FooterTests(TestCase):
    def footer(self, status: dict[str, Any] | None) -> str:
        with raftnode_says(status):
            page = self.client.get(reverse("booking:cities")).content.decode()
        return " ".join(page.split("<footer")[1].split())

    def test_footer_shows_node_leader_and_applied_index(self) -> None:
        footer = self.footer({**LEADER_STATUS, "leader": "n3"})
        assert "<strong data-node>n1</strong>" in footer
        assert "<strong data-leader>n3</strong>" in footer
        assert "<strong data-applied>" in footer

    def test_the_footer_reports_a_missing_leader(self) -> None:
        assert "There is no leader" in self.footer({**LEADER_STATUS, "leader": None})

    def test_footer_reports_an_unresponsive_raftnode(self) -> None:
        footer = self.footer(None)
        assert "raftnode is not responding" in footer
        assert "/x/node.sock" in footer

    def test_a_header_names_the_node(self) -> None:
        assert self.client.get("/kv/nothing").headers["X-Raft-Node"] == "n1"


class UnavailableTests(TestCase):
    """When the cluster cannot accept writes, the demo returns a 503 that explains why."""

    def explained(self, error: Exception, words: str) -> None:
        with mock.patch("demo_site.booking.views.render", side_effect=error):
            response = self.client.get(reverse("booking:events"))
        assert response.status_code == 503
        assert words in response.content.decode()
        assert response.headers["Retry-After"] == "1"

    def test_the_error_page_says_whether_anything_was_written(self) -> None:
        self.explained(ClusterUnavailable("no majority"), "Nothing was written")
        error = CommitUncertain("lost touch", resolver=lambda timeout_s: None)
        self.explained(error, "may have been saved")

    def test_error_response_shows_the_backends_reason(self) -> None:
        """If the local raftnode is down, the page says how to start it and blames no majority."""
        down = ClusterUnavailable(
            "Nothing was written: no raftnode; start it with: manage.py raftnode"
        )
        with mock.patch("demo_site.booking.views.render", side_effect=down):
            page = self.client.get(reverse("booking:events")).content.decode()
        assert "No raftnode; start it with: manage.py raftnode" in page
        assert "majority" not in page
        assert page.count("Nothing was written") == 2, "in the title and in the heading, no more"
        with mock.patch("demo_site.booking.models.Pair.save", side_effect=down):
            response = self.client.post("/kv/a", b"b", content_type="text/plain")
        assert response.status_code == 503
        assert response.json() == {"error": "ClusterUnavailable", "detail": str(down)}

    def test_failed_form_submission_gets_an_html_error_page(self) -> None:
        down = ClusterUnavailable("Nothing was written: no majority")
        with mock.patch("demo_site.booking.models.Pair.save", side_effect=down):
            response = self.client.post("/kv/", {"key": "a", "value": "b"})
        assert response.status_code == 503
        assert response.headers["Content-Type"].startswith("text/html")

    def test_error_page_does_not_repeat_its_heading_in_the_reason(self) -> None:
        lost = TransactionConflict(
            "Another transaction changed booking.Event 3 first. Nothing was written. Retry the transaction."
        )
        with mock.patch("demo_site.booking.views.render", side_effect=lost):
            page = self.client.get(reverse("booking:events")).content.decode()
        assert '<p class="soft">Another transaction changed booking.Event 3 first.</p>' in page
        assert page.count("Nothing was written") == 2, "in the title and in the heading"

    def test_failed_session_save_returns_503(self) -> None:
        """The session is written after the view, so only the 500 handler sees the error."""
        self.client.raise_request_exception = False
        user = make_user()
        error = ClusterUnavailable("no majority")
        with mock.patch("django.contrib.sessions.backends.db.SessionStore.save", side_effect=error):
            data = {"username": user.username, "password": "ana"}
            response = self.client.post(reverse("login"), data)
        assert response.status_code == 503
        assert "Nothing was written" in response.content.decode()
