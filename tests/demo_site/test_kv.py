"""The demo's key-value store works through its HTTP API and its HTML page."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.test import Client, TestCase
from django.utils import timezone

from demo_site.booking.kv import VALUE_BYTES_MAX
from demo_site.booking.models import KEY_LENGTH_MAX, Pair


class EndpointTests(TestCase):
    def setUp(self) -> None:
        self.client = Client(enforce_csrf_checks=True)

    def write(self, key: str, value: bytes, **more: Any) -> Any:
        return self.client.post(f"/kv/{key}", value, content_type="text/plain", **more)

    def test_write_and_read(self) -> None:
        assert self.write("greeting", b"hello").status_code == 200
        response = self.client.get("/kv/greeting")
        assert response.content == b"hello"
        assert response.headers["Content-Type"] == "text/plain; charset=utf-8"

    def test_last_write_wins(self) -> None:
        self.write("a", b"1")
        self.client.put("/kv/a", b"2")
        assert Pair.objects.get().value == "2"

    def test_curl_form_data_is_a_plain_value(self) -> None:
        """`curl -d` sends any body with the content type of a form."""
        kind = "application/x-www-form-urlencoded"
        self.client.post("/kv/a", b"x=1&y", content_type=kind)
        assert self.client.get("/kv/a").content == b"x=1&y"

    def test_a_client_can_ask_for_json(self) -> None:
        self.write("a", "ü".encode())
        asked = {"Accept": "application/json"}
        assert self.client.get("/kv/a", headers=asked).json() == {"key": "a", "value": "ü"}
        assert "detail" in self.client.get("/kv/b", headers=asked).json()

    def test_a_deleted_key_is_not_found(self) -> None:
        self.write("a", b"1")
        assert self.client.delete("/kv/a").status_code == 204
        assert self.client.delete("/kv/a").status_code == 404
        assert self.client.get("/kv/a").status_code == 404

    def test_keys_may_contain_slashes_and_non_ascii_characters(self) -> None:
        for key in ("a/b/c", "é ü", "日本"):
            self.write(key, key.encode())
            assert self.client.get(f"/kv/{key}").content.decode() == key

    def test_an_empty_value_is_stored(self) -> None:
        self.write("a", b"")
        assert self.client.get("/kv/a").status_code == 200

    def test_invalid_requests_store_nothing(self) -> None:
        assert self.write("a", b"x" * (VALUE_BYTES_MAX + 1)).status_code == 413
        assert self.write("a", b"\xff").status_code == 400
        assert self.write("a", b"\x00").status_code == 400
        assert self.write("k" * (KEY_LENGTH_MAX + 1), b"x").status_code == 400
        assert self.client.patch("/kv/a", b"x").status_code == 405
        assert not Pair.objects.exists()

    def test_any_accept_header_gets_an_answer(self) -> None:
        self.write("a", b"1")
        for accept in ("text/html", "application/json;q=0.1, text/plain", "nonsense"):
            assert self.client.get("/kv/a", headers={"Accept": accept}).content == b"1"

    def test_recreated_key_does_not_reuse_an_old_version(self) -> None:
        first = self.write("a", b"1").headers["ETag"]
        self.client.delete("/kv/a")
        self.write("a", b"1")
        assert self.write("a", b"2", headers={"If-Match": first}).status_code == 412
        assert self.client.delete("/kv/a", headers={"If-Match": first}).status_code == 412
        assert Pair.objects.get().value == "1"

    def test_the_admin_and_the_orm_change_the_version_too(self) -> None:
        first = self.write("a", b"1").headers["ETag"]
        Pair.objects.update_or_create(key="a", defaults={"value": "2"})
        assert self.write("a", b"3", headers={"If-Match": first}).status_code == 412

    def test_an_expired_key_counts_as_missing(self) -> None:
        version = self.write("lock?ttl=60", b"mine").headers["ETag"]
        assert self.write("lock", b"x", headers={"If-None-Match": "*"}).status_code == 412
        Pair.objects.update(expires_at=timezone.now() - timedelta(seconds=1))
        assert self.client.get("/kv/lock").status_code == 404
        assert self.client.get("/watch/").json()["pairs"] == []
        assert self.write("lock", b"x", headers={"If-Match": version}).status_code == 412
        assert self.write("lock", b"x", headers={"If-None-Match": "*"}).status_code == 200
        assert Pair.objects.get().expires_at is None

    def test_a_prefix_is_taken_literally(self) -> None:
        keys = ["a_", "a_/b", "a_\U0010ffff\U0010ffff", "A_", "ab", "a", "b"]
        for key in keys:
            self.write(key, b"")
        assert [pair["key"] for pair in self.client.get("/watch/a_").json()["pairs"]] == keys[:3]


class PageTests(TestCase):
    def test_write_and_search(self) -> None:
        for value in ("first", "second"):
            response = self.client.post("/kv/", {"key": "k<1>", "value": value}, follow=True)
            assert "k&lt;1&gt; was saved." in response.content.decode()
        assert Pair.objects.get().value == "second"
        assert "second" in self.client.get("/kv/?q=SEC").content.decode()
        assert "No matching keys found" in self.client.get("/kv/?q=first").content.decode()

    def test_form_requires_a_key(self) -> None:
        assert "errorlist" in self.client.post("/kv/", {"value": "x"}).content.decode()
