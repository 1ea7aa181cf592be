"""The services outside the hosts: the load balancer and the mail server."""

from __future__ import annotations

import csv
import email
import email.policy
import subprocess
from email.message import EmailMessage
from http.client import HTTPConnection
from pathlib import Path

from aiosmtpd.controller import Controller

from tests.support.needs import find
from tests.system.hosts import network, sandbox
from tests.system.hosts.waiting import wait_until
from tests.system.recipes.page import example

WRITABLE_PATH = "/raft/health/writable"
STATISTICS = """
frontend statistics
    bind 127.0.0.1:8404
    stats enable
    stats uri /
"""


def haproxy_configuration(certificate: Path, health_path: str) -> str:
    """Return the manual's recipe, with a fourth machine and a page that shows the machines."""
    recipe = example("servers/haproxy.cfg")
    replacements = {
        "/etc/haproxy/mysite.pem": str(certificate),
        WRITABLE_PATH: health_path,
        # Never retry, so that the clients see every request that a machine fails to answer.
        "option redispatch": "retries 0",
        "10.0.0.3:8000": "10.0.0.3:8000\n    server n4 10.0.0.4:8000",
    }
    for old, new in replacements.items():
        assert old in recipe
        recipe = recipe.replace(old, new)
    return recipe + STATISTICS


class LoadBalancer:
    """HAProxy, which terminates TLS."""

    def __init__(self, logs: Path, certificate: bytes, health_path: str) -> None:
        pem = sandbox.DIRECTORY / "haproxy.pem"
        pem.write_bytes(certificate)
        configuration = sandbox.DIRECTORY / "haproxy.cfg"
        configuration.write_text(haproxy_configuration(pem, health_path))
        with (logs / "haproxy.log").open("w") as log:
            self._process = subprocess.Popen(
                [find("haproxy"), "-db", "-f", configuration],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        # HAProxy assumes that a machine is up until its first check fails.
        self.wait_for_machines([])

    def wait_for_machines(self, names: list[str]) -> None:
        """Wait until exactly these machines are in rotation."""
        wait_until(lambda: self._machines() == sorted(names), f"HAProxy to use exactly {names}")

    def removals(self) -> int:
        """Return how many times HAProxy has taken a machine out of rotation."""
        return sum(int(row["chkdown"]) for row in self._servers())

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _machines(self) -> list[str] | None:
        try:
            servers = self._servers()
        except ConnectionRefusedError:
            return None
        down = {row["svname"] for row in servers if not row["status"].startswith("UP")}
        return sorted({row["svname"] for row in servers} - down)

    def _servers(self) -> list[dict[str, str]]:
        assert self._process.poll() is None, "HAProxy has exited. See haproxy.log."
        connection = HTTPConnection("127.0.0.1", 8404)
        try:
            connection.request("GET", "/;csv")
            rows = csv.DictReader(connection.getresponse().read().decode().splitlines())
        finally:
            connection.close()
        return [row for row in rows if row["svname"] not in ("FRONTEND", "BACKEND")]


class MailServer:
    """An SMTP server on port 25 that stores every message and forwards nothing."""

    def __init__(self, logs: Path) -> None:
        self.messages: list[EmailMessage] = []
        self._log = logs / "mail.log"
        self._log.touch()
        self._controller = Controller(
            self, hostname=network.ADDRESS, port=25, server_hostname="mail", ready_timeout=60
        )
        self._controller.start()

    def alerts(self) -> list[EmailMessage]:
        """Return the messages, apart from Django's reports of failed requests."""
        return [
            message
            for message in self.messages
            if not message["Subject"].startswith("[Django] ERROR")
        ]

    async def handle_DATA(self, server, session, envelope) -> str:
        self.messages.append(
            email.message_from_bytes(envelope.content, policy=email.policy.default)
        )
        with self._log.open("ab") as log:
            log.write(envelope.content + b"\n\n")
        return "250 OK"

    def close(self) -> None:
        self._controller.stop()
