"""What visitors do in the shop. Each visit returns whether it went as with one SQLite file.

In each visit, a write on one machine is followed by a read on the lagging machine.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any
from uuid import uuid4

from tests.system.browser.shop.servers import PROVIDER, SUBDOMAIN, FetchMetadata, Shop

CLICK = """url => {
    const link = Object.assign(document.createElement("a"), {href: url, id: "next", text: "next"});
    document.querySelector("#next")?.remove();
    document.body.append(link);
}"""
FETCH = "async ([url, method]) => (await fetch(url, {method})).text()"
EMBED = """url => new Promise(resolve => {
    const frame = Object.assign(document.createElement("iframe"), {src: url, onload: resolve});
    document.body.append(frame);
}).then(() => null)"""
GREETING = """url => new Promise((resolve, reject) => {
    const socket = new WebSocket(url.replace("http", "ws"));
    socket.onmessage = event => resolve(event.data);
    socket.onclose = event => reject(new Error(`The socket closed with ${event.code}.`));
})"""
WITHIN_THE_SITE = FetchMetadata("same-origin", "document")


class Visitor:
    """A browser that begins on the shop's home page."""

    def __init__(self, shop: Shop, new_page: Callable[[], Any]) -> None:
        self.shop = shop
        self.name = uuid4().hex
        """A name for the visitor's row."""
        self.new_page = new_page
        self.page = new_page()
        self.page.goto(shop.url("/"))

    def text(self) -> str:
        """Return the text of the current page, without the link that `click()` may have added."""
        return self.page.evaluate("document.body.firstChild?.textContent")

    def click(self, url: str) -> str:
        """Click a link on the current page, and return the text of the page that it leads to."""
        self.page.evaluate(CLICK, url)
        with self.page.expect_navigation():
            self.page.click("#next")
        return self.text()

    def fetch(self, url: str, method: str = "GET") -> str:
        return self.page.evaluate(FETCH, [url, method])

    def save(self) -> str:
        """Save a row, and return the path of its page."""
        path = f"/item/{self.name}"
        assert self.fetch(self.shop.url(path), "POST") == "found"
        return path

    def order(self) -> str:
        """Place an order that every machine knows, and return the URL for the buyer's return."""
        self.fetch(self.shop.url(f"/checkout/{self.name}"), "POST")
        url = self.shop.lagging_url(f"/fulfil/{self.name}")
        assert self.fetch(self.shop.lagging_url(f"/shipments/{self.name}")) == "0"
        return url

    def is_shipped_once(self) -> bool:
        assert self.text() == "thanks"
        return self.shop.current.fetch(f"/shipments/{self.name}") == b"1"


def own_write_on_a_subdomain(shop: Shop, visitor: Visitor) -> bool:
    return visitor.click(shop.lagging_url(visitor.save(), SUBDOMAIN)) == "found"


def own_write_in_a_frame_of_another_site(shop: Shop, visitor: Visitor) -> bool:
    path = visitor.save()
    visitor.click(shop.url("/", PROVIDER))
    visitor.page.evaluate(EMBED, shop.lagging_url(path))
    return visitor.page.frame_locator("iframe").locator("body").inner_text() == "found"


def return_from_a_payment(shop: Shop, visitor: Visitor) -> bool:
    back = visitor.order()
    visitor.click(shop.url("/", PROVIDER, order=visitor.name))
    visitor.click(back)
    return visitor.is_shipped_once()


def redirects_through_a_payment(shop: Shop, visitor: Visitor) -> bool:
    """The chain begins with a click within the site, and ends with a redirect within the site."""
    back = shop.url("/redirect", to=visitor.order())
    payment = shop.url("/", PROVIDER, order=visitor.name, to=back)
    visitor.click(shop.url("/redirect", to=payment))
    return visitor.is_shipped_once()


def script_leaves_an_embedded_payment(shop: Shop, visitor: Visitor) -> bool:
    back = visitor.order()
    visitor.page.evaluate(EMBED, shop.url("/", PROVIDER, order=visitor.name))
    with visitor.page.expect_navigation(url=back):
        visitor.page.evaluate("url => { location.href = url; }", back)
    assert shop.lagging_requests[-1] == WITHIN_THE_SITE
    return visitor.is_shipped_once()


def click_after_a_ban(shop: Shop, visitor: Visitor) -> bool:
    """Middleware saves the user on every request, and must not lift the ban."""
    path = f"/account/{visitor.name}"
    visitor.fetch(shop.url(f"/log_in/{visitor.name}"), "POST")
    assert visitor.click(shop.lagging_url(path)) == "active"
    assert shop.current.fetch(path, "") == b"banned"
    visitor.click(shop.lagging_url("/"))
    assert shop.lagging_requests[-1] == WITHIN_THE_SITE
    return shop.current.fetch(path) == b"banned"


def websocket_after_a_login(shop: Shop, visitor: Visitor) -> bool:
    visitor.fetch(shop.url(f"/log_in/{visitor.name}"), "POST")
    return visitor.page.evaluate(GREETING, shop.lagging_url("/")) == visitor.name


def fetch_after_a_streamed_response(shop: Shop, visitor: Visitor) -> bool:
    assert visitor.fetch(shop.url(f"/export/{visitor.name}"), "POST").endswith("done")
    return visitor.fetch(shop.lagging_url(f"/item/{visitor.name}")) == "found"


def login_link_in_two_browsers(shop: Shop, visitor: Visitor) -> bool:
    assert visitor.fetch(shop.lagging_url(visitor.save())) == "found"
    path = f"/login_link/{visitor.name}"
    visitor.page.goto(shop.url(path))
    assert visitor.text() == "logged in"
    other = Visitor(shop, visitor.new_page)
    other.page.goto(shop.lagging_url(path))
    return other.text() == "expired"


def revoked_api_key(shop: Shop, visitor: Visitor) -> bool:
    """An API client has kept the cookie of an earlier write. The visitor revokes the client's key."""
    with closing(shop.lagging.connect()) as connection:
        connection.request("POST", f"/item/{visitor.name}")
        with connection.getresponse() as response:
            cookie = response.headers["Set-Cookie"].partition(";")[0]
    headers = {"X-Api-Key": visitor.name, "Cookie": cookie}
    assert shop.lagging.fetch("/api", headers=headers) == b"accepted"
    assert visitor.fetch(shop.url(f"/item/{visitor.name}"), "DELETE") == "missing"
    return shop.lagging.fetch("/api", headers=headers) == b"denied"


VISITS = (
    own_write_on_a_subdomain,
    own_write_in_a_frame_of_another_site,
    return_from_a_payment,
    redirects_through_a_payment,
    script_leaves_an_embedded_payment,
    click_after_a_ban,
    websocket_after_a_login,
    fetch_after_a_streamed_response,
    login_link_in_two_browsers,
    revoked_api_key,
)
