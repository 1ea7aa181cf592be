"""The sequences of requests that clients repeat. Each request may reach another machine.

A flow that changes a row creates its own row, and sends one request at a time. Concurrent PATCHes
of one row would undo each other on any database, because the view reads and saves outside
`atomic()`. Only keys that each write replaces completely are shared between clients.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from http.cookies import SimpleCookie
from typing import Any, NamedTuple

from tests.system.workloads.api.client import (
    CLICKS,
    PROTOCOLS,
    READERS,
    Client,
    Interrupted,
    Request,
)

FIELDS = {"documents": ("title", "text"), "orders": ("address", "status")}


class Row:
    """A row of a `ModelViewSet`. Each field is a key of the form `TABLE/NAME/FIELD`."""

    def __init__(self, client: Client, table: str, *fields: str) -> None:
        self.client = client
        self.name = client.unique()
        self.path = f"/{table}/{self.name}"
        self.keys = {field: f"{table}/{self.name}/{field}" for field in fields}
        data = {"name": self.name, **dict.fromkeys(fields, "new")}
        request = Request("POST", f"/{table}", data, client.token)
        client.write(request, dict.fromkeys(self.keys.values(), "new"))

    def get(self) -> None:
        request = Request("GET", self.path, token=self.client.token)
        self.client.read(request, {key: field for field, key in self.keys.items()})

    def patch(self, field: str) -> None:
        value = self.client.unique()
        request = Request("PATCH", self.path, {field: value}, self.client.token)
        self.client.write(request, {self.keys[field]: value}, needs=[self.keys[field]])

    def delete(self) -> None:
        keys = [*self.keys.values()]
        request = Request("DELETE", self.path, token=self.client.token)
        self.client.write(request, dict.fromkeys(keys), needs=keys)


def patches(client: Client) -> None:
    """Change one field of a row, and then another. The second PATCH saves both fields."""
    document = Row(client, "documents", "title", "text")
    document.patch("title")
    document.patch("text")
    document.get()


def deletions(client: Client) -> None:
    """Create and delete a row in another database than the one that has the tokens."""
    order = Row(client, "orders", "address", "status")
    order.get()
    order.delete()
    order.get()


def webhook(client: Client) -> None:
    """A buyer corrects an order, and the payment provider then reports the payment."""
    order = Row(client, "orders", "address", "status")
    order.patch("address")
    key = order.keys["status"]
    event = {"order": order.name, "status": "paid"}
    client.write(Request("POST", "/webhook", event), {key: "paid"}, needs=[key])
    order.get()


def tokens(client: Client) -> None:
    """Use a new token, revoke it, and try it again."""
    username = client.unique()
    key = f"token/{username}"
    sign_up = Request("POST", "/signup", {"username": username})
    token = client.write(sign_up, {key: username})["token"]
    client.read(Request("GET", "/token", token=token), {key: "username"})
    client.write(Request("DELETE", "/token", token=token), {key: None}, needs=[key])
    client.read(Request("GET", "/token", token=token), {key: "username"})


def sessions(client: Client) -> None:
    """A visitor logs in and clicks, and clicks again after a moderator has banned them."""
    username = client.unique()
    key = f"session/{username}"
    visitor, moderator = SimpleCookie(), SimpleCookie()
    client.write(Request("POST", f"/login/{username}", cookies=visitor), {key: username})
    client.read(Request("GET", "/profile", cookies=visitor), {key: "username"})
    client.write(Request("POST", f"/ban/{username}", cookies=moderator), {key: None}, needs=[key])
    client.read(Request("GET", "/profile", cookies=visitor), {key: "username"})


def oauth(client: Client) -> None:
    """Obtain an authorization code, exchange it for a token, and use the token."""
    code = client.unique()
    code_key = f"code/{code}"
    token_key = f"token/{code}"
    authorize = Request("POST", "/oauth/authorize", {"code": code})
    client.write(authorize, {code_key: "issued"})
    exchange = Request("POST", "/oauth/token", {"code": code, "username": code})
    token = client.write(exchange, {code_key: None, token_key: code}, needs=[code_key])["token"]
    client.read(Request("GET", "/token", token=token), {token_key: "username"})


def cache(client: Client) -> None:
    """Set and get a cache entry that all clients of this flow share."""
    _put_and_get(client, f"/cache/{client.shared_name}")


def uploads(client: Client) -> None:
    """Overwrite, read and sometimes delete a file that all clients of this flow share."""
    path = f"/files/{client.shared_name}"
    _put_and_get(client, path)
    if client.rng.random() < 0.3:
        client.write(Request("DELETE", path, token=client.token), {path: None})
        client.read(Request("GET", path, token=client.token), {path: "value"})


def _put_and_get(client: Client, path: str) -> None:
    value = client.unique()
    client.write(Request("PUT", path, {"value": value}, client.token), {path: value})
    for _ in range(2):
        client.read(Request("GET", path, token=client.token), {path: "value"})


def handovers(table: str, client: Client) -> None:
    """Hand each step in the life of a row to a random kind of reader."""
    name = client.unique()
    keys = {field: f"{table}/{name}/{field}" for field in FIELDS[table]}
    fields = {key: field for field, key in keys.items()}

    def step(method: str, action: str, **values: Any) -> Request:
        options = {key: client.rng.random() < 0.5 for key in ("is_atomic", "reads_both_databases")}
        data = {"action": action, "table": table, "name": name, "values": values, **options}
        return Request(method, f"/step?{action}{'-atomic' * options['is_atomic']}", data)

    def read() -> None:
        client.read(step(client.rng.choice(["GET", "POST"]), "read"), fields)

    client.write(step("POST", "create", **dict.fromkeys(keys, "new")), dict.fromkeys(fields, "new"))
    read()
    for field, key in keys.items():
        value = client.unique()
        client.write(step("POST", "change", **{field: value}), {key: value}, needs=[key])
    read()
    if client.rng.random() < 0.3:
        client.write(step("POST", "delete"), dict.fromkeys(fields), needs=[*fields])
        read()


class Flow(NamedTuple):
    send_requests: Callable[[Client], None]
    readers: tuple[str, ...] = PROTOCOLS

    def run(self, client: Client) -> None:
        with suppress(Interrupted):
            self.send_requests(client)


FLOWS = {
    "patches": Flow(patches),
    "deletions": Flow(deletions),
    "webhook": Flow(webhook),
    "tokens": Flow(tokens),
    "sessions": Flow(sessions, CLICKS),
    "oauth": Flow(oauth),
    "cache": Flow(cache),
    "uploads": Flow(uploads),
    "documents": Flow(partial(handovers, "documents"), READERS),
    "orders": Flow(partial(handovers, "orders"), READERS),
}
