import io
import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, redirect_stdout
from unittest import mock

from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from raftdjango.backends.node_client import retirement
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3.replication import Replication
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.hosting.cutover import migrating, records
from raftdjango.models import JobRun
from tests.system.cluster.prices.models import Price

urlpatterns = [path("", lambda request: HttpResponse("A page."))]


def start_over():
    for alias in connections:
        call_command("migrate", "prices", "0001", database=alias, verbosity=0)
        Price.objects.using(alias).all().delete()
        add_price(alias)


def raftcutover(action, argument):
    request = io.StringIO(json.dumps(argument))
    with mock.patch("sys.stdin", request), redirect_stdout(io.StringIO()) as output:
        call_command("raftcutover", action)
    return json.loads(output.getvalue().splitlines()[-1])["result"]


def migrate_after_losing_the_lock(job):
    """Act like a process that was paused while another machine concluded the cutover."""

    def conclude_first(*command):
        with mock.patch.dict("os.environ", RAFTDJANGO_RELEASE=""):
            assert migrating.conclude(job)["fit"] == "previous"
        call_command(*command)

    with mock.patch.object(migrating, "call_command", conclude_first):
        raftcutover("migrate", job)


def conclude_on_a_slow_machine(job, is_applying):
    """Time out three times on each database, and return the databases that have caught up."""
    attempts = Counter()
    refresh = Replication.refresh

    def refresh_slowly(replication):
        attempts[replication.django.alias] += 1
        if attempts[replication.django.alias] <= 3:
            raise ClusterUnavailable("Timed out.")
        return refresh(replication)

    status = {"applied_index": 1, "long_entry": {"index": 2} if is_applying else None}
    with (
        mock.patch.object(Replication, "refresh", refresh_slowly),
        mock.patch.object(SocketClient, "status", return_value=status),
    ):
        raftcutover("conclude", job)
    return [alias for alias in attempts if attempts[alias] > 3]


def add_price(alias, is_atomic=False):
    with transaction.atomic(alias) if is_atomic else nullcontext():
        Price.objects.using(alias).create(amount=5)


def add_price_while_being_retired():
    """Retire this release just after the backend has checked that it may write."""
    release = retirement.current_release()
    check = retirement.check_can_write

    def retire():
        with mock.patch.dict("os.environ", RAFTDJANGO_RELEASE=""):
            records.retire(["default"], [release], cutover="test")
        connections.close_all()

    def check_and_retire(*arguments):
        check(*arguments)
        with ThreadPoolExecutor() as pool:
            pool.submit(retire).result()

    with mock.patch.object(retirement, "check_can_write", check_and_retire):
        add_price("default")


def run_job():
    call_command("raftonce", "--name=job", "--every=1d", "true", stdout=io.StringIO())
    return list(JobRun.objects.values_list("machine", flat=True))


def prices():
    for connection in connections.all():
        connection.replication.refresh()
    return [[price.amount for price in Price.objects.using(alias)] for alias in connections]


def visit():
    pages = [Client().get("/"), async_to_sync(AsyncClient().get)("/")]
    is_retired = Client().get("/raft/health").json()["status"] == "retired"
    return {"statuses": [page.status_code for page in pages], "is_retired": is_retired}
