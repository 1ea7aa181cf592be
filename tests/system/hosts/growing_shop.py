"""The shop on a single server, with its backups in a bucket. The steps add the other servers."""

from __future__ import annotations

import re

import requests

from tests.system.hosts import bucket, shop
from tests.system.hosts.lab import Lab

TASK = """

@shared_task
def {name}(key, euros):
    Order.objects.filter(key=key).update(paid=F("paid") + euros * UNITS_PER_EURO)"""


class BrowsingCustomers(shop.Customers):
    """These customers also load the home page and its stylesheets."""

    pause_s = 3

    def _run_round(self, session: requests.Session) -> None:
        super()._run_round(session)
        if page := self._request(session, "GET", "/", 200):
            for path in re.findall(r'href="(/static/[^"]+\.css)"', page.text):
                self._request(session, "GET", path, 200)


class GrowingShop(shop.ShopSite):
    variables = shop.VARIABLES | bucket.VARIABLES
    clients_class = BrowsingCustomers

    def __init__(self, lab: Lab) -> None:
        self.bucket = bucket.launch_server()
        super().__init__(lab)
        self.hosts = lab.hosts[:1]
        self.publish_records()

    def _create_project(self) -> None:
        shop.create_project(self.checkout, self.variables)
        self._run_init()

    def _run_init(self) -> None:
        self.checkout.run("uv add 'django-storages[s3]'")
        shop.run_init(
            self.checkout,
            self.lab.wheel,
            self.lab.caddy_setting,
            machines=self.hosts[0].address,
            backups=bucket.url(self.bucket),
        )

    def install(self) -> None:
        if self.clients is None:
            self.bucket.make_bucket()
            super().install()

    def grow(self) -> None:
        """Add the other two servers, unless that has been done."""
        if self.hosts == self.lab.hosts:
            return
        checkout = self.checkout
        machines = '"10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"'
        checkout.replace(checkout.settings_file, '"10.0.0.1"', machines)
        checkout.commit("Add two servers")
        self.hosts = self.lab.hosts
        result = checkout.deploy()
        self.publish_records()
        self.assert_deployed(result)

    def add_task(self, name: str) -> None:
        """Make every order send a task that the running workers do not have."""
        self.checkout.append("shop/orders/tasks.py", TASK.format(name=name))
        views = "shop/orders/views.py"
        (line,) = re.findall(r"task = .*", (self.checkout.directory / views).read_text())
        self.checkout.replace(views, line, f"task = tasks.{name}")

    def close(self) -> None:
        super().close()
        self.bucket.close()
