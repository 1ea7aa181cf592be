"""Oscar customers who buy a product until it sells out.

They then compete for the last item of a second product.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from tests.system.sites.site import Site
from tests.system.sites.user import Failed, User

CHECKOUT = "/shop/checkout"
ADDRESS = {"first_name": "A", "last_name": "B", "line1": "C", "line4": "D", "postcode": "N1 9GU"}
SOLD = """partner_stockrecord s JOIN catalogue_product p ON p.id = s.product_id AND p.title IN (?, ?)
          LEFT JOIN analytics_productrecord a ON a.product_id = p.id
          JOIN (SELECT r.id, total(quantity) AS sold FROM partner_stockrecord r
                LEFT JOIN order_line ON stockrecord_id = r.id GROUP BY r.id) l ON l.id = s.id"""


class Shop(Site):
    name = "Oscar"
    requests_per_visit = 7

    def phases(self) -> list[list[Callable[[User], None]]]:
        ready: set[User] = set()

        def fill(user: User) -> None:
            self.check_out(user, f"last-{self.round}", "last")
            ready.add(user)

        def order(user: User) -> None:
            if user in ready:
                self.order(user, "last", may_be_gone=True)

        return [*super().phases(), [fill], [order]]

    def visit(self, user: User, number: int) -> None:
        self.check_out(user, f"book-{self.round}", number)
        self.order(user, number)
        if "Confirmation" not in user.get(f"{CHECKOUT}/thank-you/").text:
            raise Failed("the order is not confirmed")

    def email(self, user: User, visit: object) -> str:
        return f"r{self.round}u{user.number}v{visit}@example.com"

    def check_out(self, user: User, title: str, visit: object) -> None:
        """As a new guest, go from the product page to the last step before placing the order."""
        user.browser.cookies.clear()
        ((product,),) = self.rows("SELECT id FROM catalogue_product WHERE title = ?", title)
        user.get(f"/shop/catalogue/{title}_{product}/")
        user.post(f"/shop/basket/add/{product}/", {"quantity": 1})
        user.post(f"{CHECKOUT}/", {"username": self.email(user, visit), "options": "anonymous"})
        user.post(f"{CHECKOUT}/shipping-address/", ADDRESS)
        user.get(f"{CHECKOUT}/shipping-method/", (302,))

    def order(self, user: User, visit: object, *, may_be_gone: bool = False) -> None:
        with user.changing(self.email(user, visit), (1, 10)) as change:
            place = user.post(f"{CHECKOUT}/preview/", {"action": "place_order"}).headers["Location"]
            if may_be_gone and place == "/shop/basket/":
                change.clear()
            elif place != f"{CHECKOUT}/thank-you/":
                raise Failed(f"the order leads to {place}")

    def things(self) -> list[tuple[str, Any]]:
        sql = """SELECT guest_email, quantity, total_incl_tax FROM order_order o
                 LEFT JOIN order_line ON order_id = o.id WHERE guest_email LIKE ?"""
        return [(row[0], row[1:]) for row in self.rows(sql, f"r{self.round}u%")]

    def broken(self, *, raced: bool, undisturbed: bool) -> Iterator[str]:
        wrong = {
            "more is sold than there was": "sold > num_in_stock",
            "the stock differs from the orders": "sold != coalesce(num_allocated, 0)",
            "the statistics differ from the orders": "sold != coalesce(num_purchases, 0)",
        }
        if undisturbed:
            wrong["something is left unsold"] = "sold < num_in_stock"
        for what, condition in wrong.items():
            sql = f"SELECT title, sold, num_in_stock, num_allocated FROM {SOLD} WHERE {condition}"
            yield from self.none(what, sql, f"book-{self.round}", f"last-{self.round}")
        yield from self.none(
            "baskets differ from their orders",
            """SELECT b.id, b.status FROM basket_basket b LEFT JOIN order_order o ON basket_id = b.id
               GROUP BY b.id HAVING count(o.id) != (b.status = 'Submitted')""",
        )
