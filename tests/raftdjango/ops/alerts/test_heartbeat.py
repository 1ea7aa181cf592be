"""The alert service requests the heartbeat URL while the site works, and never shows that URL."""

import io
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli.commands import alerts
from raftdjango.node.status.summary import down_health
from raftdjango.ops.alerts import heartbeat, monitor
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.alerts.fake_service import run_immediately

pytestmark = pytest.mark.extended


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.paths.append(self.path)
        self.send_response(self.server.status)
        self.end_headers()

    def log_message(self, *arguments):
        pass


@pytest.fixture
def server(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.paths = []
        server.status = 200
        url = f"http://127.0.0.1:{server.server_port}/secret"
        monkeypatch.setenv("RAFTDJANGO_HEARTBEAT_URL", url)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(heartbeat, "start_threads", run_immediately)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def test_heartbeats_stop_while_writes_fail(site, server):
    service = monitor.Monitor(log=pytest.fail, sends_email=False)
    site.run(service, minutes=3)
    assert server.paths == ["/secret"] * 3
    site.status["health"] = down_health("The raftnode has stopped.")
    site.run(service, minutes=3)
    assert len(server.paths) == 3


def test_failure_is_logged_once(site, server):
    lines = []
    service = monitor.Monitor(log=lines.append)
    server.status = 404
    site.run(service, minutes=3)
    server.status = 200
    site.run(service, minutes=3)
    failure, recovery = lines
    assert "(HTTP 404)" in failure
    assert recovery == "Heartbeats are being sent again."


@pytest.mark.parametrize(
    "url", ["file:///secret", "secret", "http://[secret", "http://127.0.0.1:secret/"]
)
def test_error_does_not_reveal_the_url(url):
    with pytest.raises(OperationAborted, match="RAFTDJANGO_HEARTBEAT_URL") as caught:
        heartbeat.send_heartbeat(url)
    assert "secret" not in str(caught.value)


def test_command_tries_the_url(server, settings, monkeypatch):
    settings.ADMINS = ["ops@shop.test"]
    monkeypatch.setattr(alerts, "send_to_admins", lambda subject, body: "smtp")
    call_command("raftctl", "alerts", "--test", stdout=io.StringIO())
    assert server.paths == ["/secret"]
    server.status = 404
    with pytest.raises(CommandError, match="HTTP 404"):
        call_command("raftctl", "alerts", "--test", stdout=io.StringIO())


def test_command_tries_the_url_even_if_the_email_fails(server, settings):
    settings.ADMINS = ["ops@shop.test"]
    with pytest.raises(CommandError, match="does not deliver email"):
        call_command("raftctl", "alerts", "--test", stdout=io.StringIO())
    assert server.paths == ["/secret"]


def test_command_tries_the_url_of_a_site_without_email(server):
    output = io.StringIO()
    call_command("raftctl", "alerts", "--test", stdout=output)
    assert server.paths == ["/secret"]
    assert "No email was sent" in output.getvalue()
