"""The stream that keeps an event's seat plan up to date."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest import mock

from django.test import TestCase
from django.urls import reverse

from demo_site.booking.seats import book_seats
from raftdjango.exceptions import ClusterUnavailable
from tests.demo_site.world import make_event, make_user


@mock.patch("demo_site.booking.live.HEARTBEAT_INTERVAL_S", 0)
class LiveTests(TestCase):
    def setUp(self) -> None:
        self.event = make_event("a")
        self.other = make_event("b")
        self.ana = make_user()
        self.url = reverse("booking:changes", args=[self.event.pk])

    def stream(self, after: int, **headers: str) -> Iterator[bytes]:
        response: Any = self.client.get(self.url, {"after": after}, headers=headers)
        messages: Iterator[bytes] = iter(response.streaming_content)
        assert next(messages).startswith(b"retry:")
        return messages

    def test_stream_reports_changes_of_its_event_since_the_page_was_rendered(self) -> None:
        index = self.client.get(self.event.get_absolute_url()).context["index"]
        book_seats(self.other.pk, self.ana, [1])
        book_seats(self.event.pk, self.ana, [1])
        messages = self.stream(index)
        assert [b"data:" in next(messages) for _ in range(3)] == [False, True, False]
        last = next(messages).split()[1].decode()
        assert b"data:" not in next(self.stream(0, last_event_id=last))

    def test_a_page_that_is_too_old_is_fetched_again(self) -> None:
        assert b"data: changed" in next(self.stream(0))

    def test_stream_rejects_an_invalid_log_index(self) -> None:
        for after in ("", "x", "-1", "²", "9" * 30):
            assert self.client.get(self.url, {"after": after}).status_code == 400

    def test_the_page_needs_no_majority(self) -> None:
        with mock.patch("demo_site.booking.live.watch", side_effect=ClusterUnavailable):
            page = self.client.get(self.event.get_absolute_url())
        assert page.status_code == 200
        assert b"live.js" not in page.content
