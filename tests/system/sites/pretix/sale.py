"""Sell a small quota to six buyers on both deployments, and compare the results.

Invoices, emails and the complete audit log are compared only if no machine is killed. pretix writes
them after it has committed the order, so a crash can lose them on any database.

With `CELERY_TASK_ACKS_LATE`, the task of a killed worker runs again. A repeated cart task would add
a second ticket, so the product is limited to one ticket per order. A repeated order task reports an
empty cart although the order exists, so a buyer whose request failed may have an unconfirmed order.
"""

# ruff: noqa: T201

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from tests.support.waiting import wait_until
from tests.system.sites.pretix.buyer import Buyer
from tests.system.sites.pretix.deployments import Deployment, Stock, ThreeMachines
from tests.system.sites.pretix.prepare import PUBLIC_CONTENT, PUBLIC_FILE, QUOTA
from tests.system.sites.user import USERS, Record, User

ORDERS_BEFORE_KILL = 2
"""Low enough that tickets remain after the kill, even if each buyer has one in their cart."""

EVENT = "(SELECT id FROM pretixbase_event WHERE slug = ?)"
ORDERS = f"(SELECT id FROM pretixbase_order WHERE event_id = {EVENT})"
LOG_ENTRIES = f"SELECT action_type FROM pretixbase_logentry WHERE event_id = {EVENT}"
ORDER_RESULTS = {
    "orders": f"SELECT status, total FROM pretixbase_order WHERE event_id = {EVENT}",
    "tickets": f"SELECT positionid, price FROM pretixbase_orderposition WHERE order_id IN {ORDERS}",
    "payments": f"SELECT provider, amount FROM pretixbase_orderpayment WHERE order_id IN {ORDERS}",
    "ledger entries": f"SELECT count, price FROM pretixbase_transaction WHERE order_id IN {ORDERS}",
    "tickets in carts": f"SELECT price FROM pretixbase_cartposition WHERE event_id = {EVENT}",
    "status changes": f"""{LOG_ENTRIES} AND action_type IN
                          ('pretix.event.order.placed', 'pretix.event.order.expired')""",
}
"""The queries whose rows must be the same on both deployments."""
FOLLOW_UP_RESULTS = {
    "invoices": f"SELECT invoice_no, file != '' FROM pretixbase_invoice WHERE event_id = {EVENT}",
    "emails": f"SELECT status FROM pretixbase_outgoingmail WHERE event_id = {EVENT}",
    "log entries": LOG_ENTRIES,
}
"""pretix writes these rows after it has committed an order, so a kill can prevent them."""


class Sale:
    """The sale of one event's tickets."""

    def __init__(self, deployment: Deployment, event: str) -> None:
        self.deployment = deployment
        self.event = event
        self.record = Record()
        self.errors_during_kill: list[str] = []
        ((item,),) = self.rows(f"SELECT id FROM pretixbase_item WHERE event_id = {EVENT}")
        self.buyers = [
            Buyer(number, deployment.urls, self.record, event, item) for number in range(USERS)
        ]

    def rows(self, sql: str) -> list[tuple]:
        return self.deployment.rows(sql, self.event)

    def sell(self) -> None:
        with ThreadPoolExecutor(USERS) as pool:
            list(pool.map(Buyer.buy_until_sold_out, self.buyers))
        self.deployment.settle()

    def sell_with_kill(self) -> None:
        """Kill the leader's machine during the sale, and restart it when the event is sold out."""
        assert isinstance(self.deployment, ThreeMachines)
        with ThreadPoolExecutor(USERS) as pool:
            buying = pool.map(Buyer.buy_until_sold_out, self.buyers)
            wait_until(
                lambda: sum(len(buyer.orders) for buyer in self.buyers) >= ORDERS_BEFORE_KILL,
                "the first orders",
            )
            killed = self.deployment.kill_leader()
            list(buying)
        self.deployment.settle()
        self.errors_during_kill = self.record.errors
        self.record.errors = []
        # The buyers who gave up return to their carts. From now on, no request may fail.
        self.sell()
        self.deployment.restart(killed)
        self.deployment.settle()

    def faults(self) -> Iterator[str]:
        """Check the rows against the quota, and against what the shop told the buyers."""
        yield from self.record.errors
        yield from (error for error in self.errors_during_kill if ": 500 " in error)
        if (sold := len(self.rows(ORDER_RESULTS["tickets"]))) != QUOTA:
            yield f"{sold} tickets were sold from a quota of {QUOTA}."
        orders = self.rows(f"SELECT code, email FROM pretixbase_order WHERE event_id = {EVENT}")
        for buyer in self.buyers:
            stored = {code for code, email in orders if email == buyer.email}
            confirmed = set(buyer.orders)
            if not confirmed <= stored or len(stored - confirmed) > int(buyer.interrupted):
                yield f"{buyer.email} has the orders {stored}, but was told {confirmed}."
        numbers = sorted(int(number) for number, _ in self.rows(FOLLOW_UP_RESULTS["invoices"]))
        if not numbers or numbers != list(range(1, len(numbers) + 1)):
            yield f"The invoices have the numbers {numbers}."

    def differences(self, reference: Sale, queries: dict[str, str]) -> Iterator[str]:
        for name, sql in queries.items():
            found = Counter(self.rows(sql))
            expected = Counter(reference.rows(sql))
            if found != expected:
                yield f"The {name} are {dict(found)}, but {dict(expected)} on stock SQLite."

    def summary(self) -> str:
        sold = len(self.rows(ORDER_RESULTS["tickets"]))
        errors = [*self.errors_during_kill, *self.record.errors]
        figures = (
            f"{sold} of {QUOTA} sold, {len(errors)} of {len(self.record.requests)} requests failed"
        )
        return "\n    ".join([figures, *errors])


def run(directory: Path) -> bool:
    """Set up both deployments, print a line for each sale, and return whether all passed."""
    directory.mkdir()
    with (
        closing(Stock(directory / "stock")) as stock,
        closing(ThreeMachines(directory / "cluster")) as cluster,
    ):
        with ThreadPoolExecutor() as pool:
            migrations = list(pool.map(lambda deployment: deployment.migrate(), (stock, cluster)))
        faults = list(migration_faults(*migrations))
        for deployment in (stock, cluster):
            deployment.first_machine.run("tests.system.sites.pretix.prepare", "calm", "killed")
            deployment.serve()
            deployment.settle()
        faults += sale_faults(stock, cluster)
    for fault in faults:
        print(f"    WRONG: {fault}")
    return not faults


def migration_faults(on_stock: list[str], on_cluster: list[str]) -> Iterator[str]:
    print(f"pretix: three machines ran {len(on_cluster)} migrations between them.", flush=True)
    runs = Counter(on_cluster)
    assert on_stock
    for name in sorted({*on_stock, *on_cluster}):
        if runs[name] != 1:
            yield f"The migration {name} ran {runs[name]} times."


def sale_faults(stock: Stock, cluster: ThreeMachines) -> Iterator[str]:
    reference = Sale(stock, "calm")
    reference.sell()
    print(f"pretix on stock SQLite and Redis: {reference.summary()}", flush=True)
    calm = Sale(cluster, "calm")
    calm.sell()
    print(f"pretix on three machines: {calm.summary()}", flush=True)
    killed = Sale(cluster, "killed")
    killed.sell_with_kill()
    print(f"pretix on three machines, one of them killed: {killed.summary()}", flush=True)

    for deployment in (stock, cluster):
        yield from periodic_task_faults(deployment)
    for sale in (reference, calm, killed):
        yield from sale.faults()
    yield from calm.differences(reference, ORDER_RESULTS | FOLLOW_UP_RESULTS)
    yield from killed.differences(reference, ORDER_RESULTS)
    yield from file_faults(killed)
    for alias in cluster.cluster.databases:
        verified = cluster.first_machine.manage("raftctl", "verify", "--database", alias)
        print(f"raftctl verify --database {alias}: {verified.strip()}", flush=True)


def periodic_task_faults(deployment: Deployment) -> Iterator[str]:
    """Start pretix's cron job on every machine. It must run once, and expire all orders."""
    output = deployment.run_periodic_tasks()
    deployment.settle()
    if (runs := output.count("Running pretix.base.services.orders.expire_orders")) != 1:
        yield f"runperiodic ran {runs} times."
    yield from (line for line in output.splitlines() if line.startswith("ERROR"))
    if pending := deployment.rows("SELECT code FROM pretixbase_order WHERE status != 'e'"):
        yield f"runperiodic did not expire the orders {pending}."


def file_faults(sale: Sale) -> Iterator[str]:
    """Every machine must serve the same invoices, but only through pretix's own view."""
    visitors = [User(0, [url], Record()) for url in sale.deployment.urls()]
    for visitor in visitors:
        if visitor.get(f"/media/{PUBLIC_FILE}").content != PUBLIC_CONTENT:
            yield f"{PUBLIC_FILE} is served with other content."
    invoices = f"""SELECT code, secret, invoice.id, file
                   FROM pretixbase_invoice invoice JOIN pretixbase_order o ON o.id = order_id
                   WHERE o.event_id = {EVENT} AND file != ''"""
    for code, secret, invoice, file in sale.rows(invoices):
        path = f"/club/{sale.event}/order/{code}/{secret}/invoice/{invoice}"
        content, *others = {visitor.get(path).content for visitor in visitors}
        if others or not content.startswith(b"%PDF"):
            yield f"The machines do not serve the same PDF as the invoice of order {code}."
        visitors[0].get(f"/media/{file}", (404,))
