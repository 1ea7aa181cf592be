"""Real web servers reject excess writes before their views run, and keep serving reads."""

import json
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from django.test import override_settings

from raftdjango.web.command import server_command
from tests.support.harness import STEADY
from tests.support.harness.web import WebServer
from tests.support.waiting import wait_until

SETTINGS = STEADY | {"size": 1}
PROJECT = "tests.system.cluster.crowded"
OTHER_SERVERS = {
    "gthread": ["gunicorn", f"{PROJECT}:wsgi", "--threads", "20"],
    "uvicorn": ["uvicorn", f"{PROJECT}:asgi", "--fd", "3", "--no-access-log"],
}


class Shop(WebServer):
    def __init__(self, cluster, cleanup, server):
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="shop")))
        settings = {"DJANGO_SETTINGS_MODULE": "tests.system.cluster.settings.crowded"}
        super().__init__(directory / "web.sock", cluster.environment("n1") | settings)
        self._cleanup = cleanup
        cleanup.callback(self.close)
        if server in OTHER_SERVERS:
            self.environment["EXTRA_MIDDLEWARE"] = "raftdjango.middleware.OverloadMiddleware"
            self.start([sys.executable, "-m", *OTHER_SERVERS[server]])
        else:
            with override_settings(**{f"{server.upper()}_APPLICATION": f"{PROJECT}.{server}"}):
                self.start(server_command(port=None, workers=1, timeout_s=900))

    def post(self, path, body=b"", **headers):
        connection = self._cleanup.enter_context(closing(self.connect()))
        connection.request("POST", path, body, headers)
        return connection

    def response(self, connection):
        return self._cleanup.enter_context(connection.getresponse())

    def await_writes(self, count):
        wait_until(lambda: int(self.fetch("/writes")) == count, f"{count} writes")

    def started(self):
        return {path.stem for path in self.directory.glob("*.started")}


@pytest.fixture
def shop(running, server):
    with ExitStack() as cleanup:
        yield Shop(running, cleanup, server)


@pytest.mark.parametrize("server", ["wsgi", "asgi", *OTHER_SERVERS])
def test_excess_writes_are_rejected_and_reported(running, shop, server):
    def rejections():
        return running.await_status("n1")["counts"]["rejected_requests"]

    def lock_requests():
        """Count the holder's request too."""
        return running.await_status("n1")["turns"]["waiting"]

    earlier_rejections = rejections()
    # The first request shows the gate that this page writes.
    buyers = {"holder": shop.post("/buy/holder")}
    wait_until((shop.directory / "holder.locked").exists, "the lock holder")
    for count, name in enumerate(["first", "second"], start=2):
        buyers[name] = shop.post(f"/buy/{name}")
        # A view can wait for something else first, and lets another view start when that wait ends.
        wait_until(lambda count=count: lock_requests() == count, "the lock request")
    buyers |= {name: shop.post(f"/buy/{name}") for name in ["queued", "impatient"]}
    shop.await_writes(5)

    upload = shop.response(shop.post("/buy/upload", bytes(3_000_000)))
    assert (upload.status, upload.headers["Retry-After"]) == (503, "15")
    call = shop.response(shop.post("/buy/call", Accept="application/json"))
    assert json.load(call)["code"] == "overloaded"
    assert shop.started() == {"holder", "first", "second"}
    assert shop.fetch("/count") == b"0"
    assert json.loads(shop.fetch("/raft/health")) == {"status": "ok"}
    assert shop.response(shop.post("/admin/raftdjango/cluster/")).status == 403  # No CSRF token.

    everyone = set(buyers)
    buyers.pop("impatient").close()
    (shop.directory / "resume").touch()
    assert {shop.response(buyer).status for buyer in buyers.values()} == {200}
    shop.await_writes(0)
    if server in {"asgi", "uvicorn"}:
        assert shop.fetch("/async-writes", b"") == b"0"  # The coroutine itself does not count.
    assert shop.started() == everyone
    assert int(shop.fetch("/count")) == len(everyone)
    assert shop.response(shop.post("/buy/call")).status == 200

    shop.fetch("/overload")
    assert shop.response(shop.post("/buy/late", bytes(3_000_000))).status == 503
    assert shop.response(shop.post("/count")).status == 200

    wait_until(lambda: rejections() == earlier_rejections + 3, "the web server's report")
    wait_until(lambda: running.await_status("n1")["load"]["lock_held_s"], "the node's report")
    wait_until(lambda: running.await_status("n1")["load"]["overloaded"], "the node's report")
    status = " ".join(running.raftctl("n1", "status", "--check").split())
    assert "The site is overloaded." in status
    assert "view POST /buy/<name>" in status
    assert "Traceback" not in shop.log.read_text()
