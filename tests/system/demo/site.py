"""The demo's three raftnodes and sites, without its cities and Celery workers."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import requests

from demo_site.layout import ARCHIVE_NAME
from demo_site.supervisor import child_environment
from tests.support.harness.forked import ROOT, Process, run_module
from tests.support.harness.measuring import save_coverage
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.demo.ports import free_layout

NODES = ("n1", "n2", "n3")
SERVERS = ("raftnode", "serve")
MIGRATE = """
from django.core.management import call_command
for app in ("booking", "discovery"):
    call_command("migrate", app, database="default")
for app in ("raftdjango_shards", "measurements"):
    call_command("migrate", app)
"""
"""A script that migrates the demo in half the time of a plain `migrate`.

A plain `migrate` would also record the other apps' migrations in each shard.
"""
CATCH_UP = """
from django.db import connections
from raftdjango.consistency import linearizable
with linearizable():
    print([connection.introspection.table_names() for connection in connections.all()])
"""
LEAD = """
from django.conf import settings
from django.core.management import CommandError, call_command
from raftdjango.ops.health.status import get_status
for alias in settings.DATABASES:
    try:
        call_command("raftctl", "transfer", settings.RAFTDJANGO["NODE_ID"], "--database", alias)
    except CommandError as error:
        print(error)  # It may lead already.
print({get_status(alias, timeout_s=30)["leader"] for alias in settings.DATABASES})
"""


class Site:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / ARCHIVE_NAME).mkdir(exist_ok=True)
        self.layout = free_layout()
        self._running: dict[tuple[str, str], Process] = {}

    def _launch(self, node: str, command: str, *arguments: str) -> Process:
        (self.directory / node).mkdir(exist_ok=True)
        with self._log(node, command).open("ab") as log:
            process = self._running[node, command] = run_module(
                ["django", command, *arguments],
                ROOT,
                env=child_environment(self.directory, self.layout, node),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        return process

    def _log(self, node: str, command: str) -> Path:
        return self.directory / node / f"{command}.log"

    def start(self) -> None:
        """Start any nodes that are not running, and wait for all nodes."""
        for node, command in set(product(NODES, SERVERS)) - set(self._running):
            self._launch(node, command)
        for node in NODES:
            self._await(f"{self.layout.raft_url(node)}/raft/v1/health/ready")
            self._await(f"{self.layout.site_url(node)}static/booking/icon.svg")

    def _await(self, url: str) -> None:
        def answers() -> bool:
            assert [
                name for name, process in self._running.items() if process.poll() is not None
            ] == []
            with suppress(requests.ConnectionError):
                return _request("GET", url).ok
            return False

        wait_until(answers, url)

    def kill(self, *nodes: str) -> None:
        for name in [name for name in self._running if name[0] in nodes]:
            self._running[name].kill()
            self._running.pop(name).wait(TIMEOUT_S)

    def close(self) -> None:
        save_coverage(*self._running.values())
        self.kill(*NODES)

    def manage(self, node: str, command: str, *arguments: str) -> str:
        """Run a management command, and return the last line of its output."""
        code = self._launch(node, command, *arguments).wait(TIMEOUT_S)
        del self._running[node, command]
        output = self._log(node, command).read_text()
        assert code == 0, output
        return output.splitlines()[-1]

    def migrate(self) -> None:
        self.manage("n1", "shell", "-c", MIGRATE)
        for node in NODES[1:]:  # Wait until the other nodes have the shards' tables too.
            self.manage(node, "shell", "-c", CATCH_UP)

    def lead(self, node: str) -> None:
        """Make a node the leader of all databases."""

        def leads() -> bool:
            return self.manage(node, "shell", "-c", LEAD) == str({node})

        wait_until(leads, f"{node} to lead")

    def ask(self, node: str, method: str, path: str, **options: Any) -> requests.Response:
        """Send a request, and assert that the status is not 500."""
        response = _request(method, self.layout.site_url(node) + path, **options)
        assert response.status_code != 500, f"{method} {path}"
        return response

    def insist(self, node: str, method: str, path: str, **options: Any) -> requests.Response:
        """Send a request, and retry while the status is 503."""

        def answer() -> list[requests.Response]:
            response = self.ask(node, method, path, **options)
            return [] if response.status_code == 503 else [response]

        return wait_until(answer, f"an answer to {method} {path}")[0]

    def catch_up(self) -> None:
        """Wait until each node has applied all writes to the `default` database."""
        for node in NODES:
            self.insist(node, "GET", "kv/anything?consistent=true")

    def resolve(self, node: str, name: str, kind: str) -> dns.message.Message:
        """Query over TCP, so that the response has room for all additional records."""
        query = dns.message.make_query(name, kind)
        port = self.layout.dns_port(node)
        return dns.query.tcp(query, "127.0.0.1", TIMEOUT_S, port)


def _request(method: str, url: str, **options: Any) -> requests.Response:
    with requests.Session() as session:
        session.trust_env = False  # Ignore any proxy settings in the environment.
        return session.request(method, url, timeout=TIMEOUT_S, **options)
