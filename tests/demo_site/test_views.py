"""The demo's pages, tested by what a visitor sees and does."""

from __future__ import annotations

import re
from typing import Any
from unittest import mock

import pytest
from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse
from django.utils.html import strip_tags

from demo_site.booking.models import Booking, Event, Pair
from demo_site.booking.seats import book_seats
from demo_site.layout import current_layout
from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.testing.faults import failed_wait, inject
from tests.demo_site.world import make_city, make_event, make_user
from tests.support.fake_status import LEADER_STATUS, raftnode_says

pytestmark = pytest.mark.extended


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
        assert seats.count('class="seat mine"') == 2 + 1  # The legend also shows one such seat.

    def test_a_seat_that_is_posted_twice_is_booked_once(self) -> None:
        self.client.force_login(self.ana)
        assert "You booked seat 2 for" in self.book(how="picked", seat=["2", "2"])
        assert Event.objects.get(pk=self.event.pk).seats_taken == 1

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

    def test_only_anonymous_visitors_can_browse_without_a_majority(self) -> None:
        urls = [
            "/",
            "/cities/",
            "/kv/",
            self.city.get_absolute_url(),
            self.event.get_absolute_url(),
        ]
        member = self.client_class()
        member.force_login(self.ana)
        with inject(failed_wait, times=None):
            for url in urls:
                assert "Log in" in self.text(url)
                self.assertContains(member.get(url), "Your session is safe", status_code=503)
            assert self.client.get("/", headers={"Authorization": "Basic"}).status_code == 503
            data = {"username": "ana", "password": "ana"}
            self.assertContains(self.client.post("/login/", data), "Nothing was", status_code=503)
        self.assertContains(member.get("/"), "Log out ana")

    def test_changes_need_a_post(self) -> None:
        self.client.force_login(self.ana)
        for name in ("booking:book", "booking:cancel"):
            assert self.client.get(reverse(name, args=[1])).status_code == 405


def status_with_down(*names: str) -> dict[str, Any]:
    members = [
        {**row, "lag": 0, "last_contact_ms": 65000 if row["id"] in names else 0}
        for row in LEADER_STATUS["members"]
    ]
    return {**LEADER_STATUS, "members": members}


def raftnode_has_exited() -> Any:
    return mock.patch("demo_site.booking.machines.has_raftnode_exited", return_value=True)


class MachineBarTests(TestCase):
    def page(self, status: dict[str, Any] | None, url: str = "/cities/") -> str:
        with raftnode_says(status):
            return self.client.get(url).content.decode()

    def text(self, status: dict[str, Any] | None, url: str = "/machines/") -> str:
        return " ".join(strip_tags(self.page(status, url)).split())

    def test_every_page_shows_the_machines(self) -> None:
        expected = "n1 up, leader (you are here) n2 up n3 down n3 is down. Bookings still work on n1 and n2."
        for url in ("/", "/cities/", "/kv/", "/login/", "/sign-up/", "/missing/", "/machines/"):
            assert expected in self.text(status_with_down("n3"), url), url

    def test_the_databases_are_counted(self) -> None:
        assert f"a copy of all {len(replicated_aliases())} databases" in self.text(
            status_with_down()
        )

    def test_machines_link_to_the_same_page(self) -> None:
        link = f'href="{current_layout().site_url("n2")}cities/?q=a"'
        assert link in self.page(status_with_down(), "/cities/?q=a")
        assert link in self.page(status_with_down(), "/machines/?path=/cities/%3Fq%3Da")

    def test_an_election_is_described_in_plain_words(self) -> None:
        text = self.text({**status_with_down("n3"), "leader": None, "role": "pre_candidate"})
        assert "a new leader is elected" in text
        assert "candidate" not in text

    def test_bookings_are_paused_without_a_majority(self) -> None:
        text = self.text(status_with_down("n2", "n3"))
        assert "n2 and n3 are down. Until most of the machines are up, only anonymous" in text

    def test_an_unreachable_raftnode_reveals_no_socket_path(self) -> None:
        page = self.page(None)
        assert "only anonymous visitors can browse" in page
        assert "node.sock" not in page

    def test_a_removed_machine_says_so(self) -> None:
        nodes = {"NODES": {"n1": "http://n1", "n2": "http://n2"}}
        with (
            self.settings(RAFTDJANGO=nodes),
            mock.patch("raftdjango.ops.health.overview.exited_after_removal", return_value=True),
        ):
            text = self.text(None)
        assert "n1 removed (you are here) n2 unknown n1 was removed from the cluster" in text

    def test_a_killed_machine_rejects_forms_and_links_to_the_others(self) -> None:
        with raftnode_says(status_with_down("n3")), raftnode_has_exited():
            response = self.client.post(
                "/kv/", {"key": "a", "value": "b"}, headers={"Referer": "http://testserver/kv/"}
            )
        self.assertContains(response, "This machine is down", status_code=503)
        links = re.findall(r'href="([^"]*)">Continue on', response.content.decode())
        assert links == [current_layout().site_url("n2") + "kv/"]
        assert not Pair.objects.exists()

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
        self.explained(ClusterUnavailable("no majority"), "This page is unavailable")
        self.explained(TransactionConflict("lost the lock"), "Nothing was saved")
        error = CommitUncertain("lost touch", resolver=lambda timeout_s: None)
        self.explained(error, "may have been saved")

    def test_the_reason_goes_to_the_log_and_the_api_but_not_to_visitors(self) -> None:
        down = ClusterUnavailable("No raftnode answers at /x/node.sock: [Errno 111]")
        with (
            mock.patch("demo_site.booking.views.render", side_effect=down),
            self.assertLogs("demo_site.booking") as logs,
        ):
            page = self.client.get(reverse("booking:events")).content.decode()
        assert "node.sock" not in page
        assert "Errno" not in page
        assert str(down) in logs.output[0]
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

    def test_failed_session_save_returns_503(self) -> None:
        user = make_user()
        error = ClusterUnavailable("no majority")
        with mock.patch("django.contrib.sessions.backends.db.SessionStore.save", side_effect=error):
            data = {"username": user.username, "password": "ana"}
            response = self.client.post(reverse("login"), data)
        assert response.status_code == 503
        assert "Nothing was saved" in response.content.decode()
