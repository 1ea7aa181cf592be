"""A site without background traffic, on which the tests follow the manual's procedures."""

from __future__ import annotations

import json
import re
import shlex
import textwrap
import uuid
from collections.abc import Sequence

from tests import ROOT
from tests.system.hosts.deployment import BalancedSite
from tests.system.hosts.host import Host
from tests.system.hosts.waiting import wait_until

DATA = "/srv/mysite/data"
STOP_UNITS = "systemctl stop 'mysite-*'"
START_UNITS = "systemctl start multi-user.target timers.target"
"""These two prepare a fault on a machine. A procedure uses the commands that the manual prints."""
CODE = re.compile(
    r"^ *```\w*\n(?P<fenced>(?s:.*?))^ *```$|(?P<indented>(?:^ {4,}\S.*\n)+)|`(?P<inline>[^`\n]+)`",
    re.MULTILINE,
)
MODELS = """
from django.db import models

class Order(models.Model):
    name = models.TextField()

class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
"""
IMPORTS = """
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from notes.tasks import tick
from shop.models import Order
"""
QUERY = """
import json, sqlite3, sys
connection = sqlite3.connect(f"file:{sys.argv[1]}?mode=rw", uri=True, isolation_level=None, timeout=60)
print(json.dumps([row[0] for row in connection.execute(sys.argv[2])]))
"""
ORDERS = "SELECT name FROM shop_order JOIN shop_line ON order_id = shop_order.id"


def printed(section: str, text: str) -> str:
    """Return the first code that contains `text` in a section such as `guides/cron#Heading`.

    If the code is a transcript, return only its command.
    """
    page, heading = section.split("#")
    content = (ROOT / f"docs/{page}.md").read_text()
    if heading:
        content = content.split(f"# {heading}\n")[1].split("\n##")[0]
    for match in CODE.finditer(content):
        code = textwrap.dedent(match[match.lastgroup]).strip()
        if text in code:
            return code.splitlines()[0].removeprefix("$ ") if code.startswith("$ ") else code
    raise AssertionError(f"{section} has no code that contains {text!r}.")


def advised(output: str, name: str) -> str:
    """Return the first command of this name that a command's output recommends."""
    match = re.search(rf"'(raftdjango {name}\b[^']*)'", " ".join(output.split()))
    assert match, f"The output does not recommend {name}:\n{output}"
    return match[1]


def stop_all_units(hosts: Sequence[Host]) -> None:
    """Stop the workers first, because a running task waits for a majority to store its result."""
    for host in hosts:
        host.run("systemctl stop 'mysite-beat*' 'mysite-celery*'")
    for host in hosts:
        host.run(STOP_UNITS)


def query(host: Host, sql: str, path: str = f"{DATA}/db.sqlite3") -> list:
    """Run a statement directly on a database file, and return the first column."""
    return json.loads(host.run("runuser -u mysite -- python3 -c " + shlex.join([QUERY, path, sql])))


def python(host: Host, code: str) -> str:
    return host.run(f"mysite-manage shell -v 0 -c {shlex.quote(IMPORTS + code)}")


class ManualSite(BalancedSite):
    """The sample project with a cache, uploads, and the model `shop.Order` of the examples."""

    _spare: Host | None = None

    def _create_project(self) -> None:
        super()._create_project()
        self.orders: set[str] = set()
        """The names of the orders that the site must have. Each has a line and an uploaded file."""
        checkout = self.checkout
        checkout.run("mkdir shop; touch shop/__init__.py")
        checkout.append("shop/models.py", MODELS)
        checkout.replace("mysite/settings.py", '"notes",', '"notes", "shop",')
        checkout.replace(
            "mysite/settings.py", "celery=True", "celery=True, cache=True, uploads=True"
        )
        checkout.append("requirements.txt", "pyyaml")
        checkout.run("python manage.py makemigrations shop")
        checkout.commit("Add the shop")

    def install(self) -> None:
        if not self.orders:
            self.deploy()
            self.add_order()
            self.wait_until_archived()  # No earlier point can be restored.

    def add_order(self, *, survives: bool = True) -> str:
        """Write an order on the first machine, and return its name."""
        name = uuid.uuid4().hex
        python(
            self.hosts[0],
            f"Order.objects.create(name={name!r}).line_set.create()\n"
            f"default_storage.save({name!r}, ContentFile(b'invoice'))",
        )
        if survives:
            self.orders.add(name)
        return name

    def schedule_task(self) -> str:
        """Queue a task that is due tomorrow, and return its id."""
        return python(self.hosts[0], "print(tick.apply_async(countdown=86400).id)")

    def assert_has_data(self, host: Host) -> None:
        wait_until(lambda: sorted(query(host, ORDERS)) == sorted(self.orders), f"orders on {host}")
        for name in self.orders:
            wait_until(
                lambda name=name: self.request(host, f"/uploads/{name}").text == "invoice",
                f"the upload {name} on {host}",
            )

    def assert_no_write_is_lost(self) -> None:
        for host in self.hosts:
            self.assert_has_data(host)

    def boot_spare_machine(self) -> Host:
        """Return an empty machine that is not in `hosts`."""
        if host := self._spare:
            self._spare = None
            host.power_on()
        else:
            host = self.lab.add_host()
            self.hosts.remove(host)
        host.wait_until_booted()
        return host

    def discard(self, host: Host) -> None:
        """Wipe a machine. The next spare machine reuses its address, which HAProxy knows."""
        if host in self.hosts:
            self.hosts.remove(host)
        host.wipe()
        self.checkout.run(f"ssh-keygen -R {host.address}")
        self._spare = host
