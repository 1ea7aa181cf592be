"""The stream that keeps an event's seat plan up to date."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any
from unittest import mock

from django.test import TestCase
from django.urls import reverse

from demo_site.booking.seats import book_seats
from raftdjango.exceptions import ChangesLost, ClusterUnavailable
from tests.demo_site.world import make_event, make_user


@mock.patch("demo_site.booking.live.HEARTBEAT_INTERVAL_S", 0)
class LiveTests(TestCase):
    def setUp(self) -> None:
        self.event = make_event("a")
        self.other = make_event("b")
        self.ana = make_user()
        self.url = reverse("booking:changes", args=[self.event.pk])

    def stream(self) -> Iterator[bytes]:
        response: Any = self.client.get(self.url)
        messages: Iterator[bytes] = iter(response.streaming_content)
        assert next(messages).startswith(b"retry:")
        return messages

    def test_stream_sends_the_current_plan_and_then_each_change_of_its_event(self) -> None:
        self.client.force_login(self.ana)
        book_seats(self.event.pk, self.ana, [1])
        messages = self.stream()
        assert "9 seats left" in html_of(next(messages))
        book_seats(self.other.pk, self.ana, [1])
        book_seats(self.event.pk, self.ana, [2])
        assert next(messages) == b": heartbeat\n\n"
        assert html_of(next(messages)).count("seat mine") == 2
        assert next(messages) == b": heartbeat\n\n"

    def test_stream_reports_that_its_event_was_deleted(self) -> None:
        messages = self.stream()
        assert f"/login/?next={self.event.get_absolute_url()}" in html_of(next(messages))
        self.event.delete()
        assert "This event has been removed." in html_of(next(messages))

    def test_stream_ends_if_it_cannot_watch_but_the_page_keeps_its_script(self) -> None:
        for error in (ClusterUnavailable, ChangesLost):
            with mock.patch("demo_site.booking.live.watch", side_effect=error):
                self.assertContains(self.client.get(self.event.get_absolute_url()), "live.js")
                assert list(self.stream()) == []


def html_of(message: bytes) -> str:
    assert message.count(b"\n") == 2
    return str(json.loads(message.removeprefix(b"data: ")))
