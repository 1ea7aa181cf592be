"""A simulated buyer who sends the same requests to pretix's shop as a browser would."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from tests.support.waiting import wait_until
from tests.system.sites.user import Failed, Record, User

SOLD_OUT = "no longer available"


class Buyer(User):
    """Each request goes to the next machine that is up, as it does behind a load balancer."""

    csrf_cookie = "pretix_csrftoken"

    def __init__(
        self, number: int, urls: Callable[[], Sequence[str]], record: Record, event: str, item: int
    ) -> None:
        super().__init__(number, urls(), record)
        self.email = f"buyer{number}@example.com"
        self.orders: list[str] = []
        """The codes of the orders that the shop has confirmed."""
        self.interrupted = False
        """Whether a request has failed, so that there may be an order without a confirmation."""
        self._urls = urls
        self._shop = f"/club/{event}"
        self._item = item

    def choose_server(self) -> str:
        urls = self._urls()
        self._server += 1
        return urls[self._server % len(urls)]

    def buy_until_sold_out(self) -> None:
        """Order one ticket after another, but give up at the first failure."""
        try:
            self.get(f"{self._shop}/")
            while self._has_ticket_in_cart() or self._add_to_cart():
                self._check_out()
        except Failed as error:
            self.interrupted = True
            self.record.errors.append(str(error))

    def _has_ticket_in_cart(self) -> bool:
        return "/checkout/" in self.get(f"{self._shop}/checkout/start", (302,)).headers["Location"]

    def _add_to_cart(self) -> bool:
        """Reserve a ticket, and return False if none is left."""
        result = self._run_task(f"{self._shop}/cart/add", {f"item_{self._item}": 1})
        if not result["success"] and SOLD_OUT not in result["message"]:
            raise Failed(f"No ticket was added to the cart: {result['message']}")
        return result["success"]

    def _check_out(self) -> None:
        checkout = f"{self._shop}/checkout"
        self.post(f"{checkout}/questions/", {"email": self.email})
        self.post(f"{checkout}/payment/", {"payment": "manual"})
        self.get(f"{checkout}/confirm/")
        result = self._run_task(f"{checkout}/confirm/", {})
        if not result["success"]:
            raise Failed(f"The order was not placed: {result['message']}")
        self.orders.append(re.search(r"/order/(\w+)/", result["redirect"])[1])

    def _run_task(self, path: str, form: dict[str, Any]) -> dict[str, Any]:
        """Submit a form that pretix hands to Celery, and poll for the task's result."""
        started = self.post(path, {**form, "ajax": 1}, (200,)).json()
        if started["ready"]:
            return started

        def finished() -> dict[str, Any] | None:
            result = self.get(started["check_url"]).json()
            return result if result["ready"] else None

        return wait_until(finished, f"the task of {path}")
