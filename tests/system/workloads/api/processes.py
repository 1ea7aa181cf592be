"""The application processes of one machine, and how a request or a step reaches each of them."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any
from uuid import uuid4

from celery import Celery
from django.test import override_settings
from websockets.sync.client import ClientConnection, unix_connect

from raftdjango.web.command import server_command
from tests.support.harness.forked import ROOT, run_module
from tests.support.harness.web import WebServer
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.workloads.api.client import CLICKS, PROTOCOLS, Request, Response, send
from tests.system.workloads.api.mailboxes import (
    QUEUE_VARIABLE,
    REDIS_VARIABLE,
    TASK,
    Mailboxes,
    new_message,
)

PROJECT = "tests.system.workloads.api.project"
ONE_READER_PER_PROCESS = (*PROTOCOLS, "task", "command")


def start_web_server(
    cleanup: ExitStack, application: str, environment: Mapping[str, str], log: Path, root: Path
) -> WebServer:
    """Start the server that a deploy would run, with the sources in `root`.

    The last part of the application's dotted path names the protocol.
    """
    # The path of a Unix socket must be short.
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="web")))
    web = cleanup.enter_context(closing(WebServer(directory / "web.sock", environment)))
    web.environment["PYTHONPATH"] = os.pathsep.join([str(root), web.environment["PYTHONPATH"]])
    web.log = log
    protocol = application.rpartition(".")[2]
    with override_settings(**{f"{protocol.upper()}_APPLICATION": application}):
        web.start(server_command(port=None, workers=1, timeout_s=int(TIMEOUT_S)))
    return web


class Processes:
    """Two web servers, a Celery worker and a management command, with the sources in `root`."""

    def __init__(
        self, directory: Path, environment: Mapping[str, str], redis_url: str, root: Path = ROOT
    ) -> None:
        self._directory = directory
        self._root = root
        self._cleanup = ExitStack()
        self._mailboxes = self._cleanup.enter_context(closing(Mailboxes(redis_url, uuid4().hex)))
        queue = self._mailboxes.queue
        self._environment = {**environment, REDIS_VARIABLE: redis_url, QUEUE_VARIABLE: queue}
        self._celery = Celery(broker=redis_url, set_as_current=False, fixups=[])
        self._cleanup.callback(self._celery.close)
        self._idle_sockets: SimpleQueue[ClientConnection] = SimpleQueue()
        self.web = {protocol: self._start_web_server(protocol) for protocol in PROTOCOLS}
        options = f"--queues={queue} --concurrency=1 --without-gossip --without-mingle"
        self._spawn(f"celery --app={PROJECT}.tasks worker {options}".split(), "celery.log")
        self._spawn(["django", "poll_steps"], "command.log")

    def close(self) -> None:
        self._cleanup.close()

    def _spawn(self, command: Sequence[str], log: str) -> None:
        """Start `python -m command`."""
        path = self._directory / log
        with path.open("ab") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            process = run_module(command, self._root, env=self._environment, **streams)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)

    def configure(self, overrides: Mapping[str, Any]) -> None:
        """Give every process these keys of `RAFTDJANGO`, in place of any earlier overrides."""
        request = Request("POST", "/step", {"action": "configure", "values": overrides})
        for reader in ONE_READER_PER_PROCESS:
            response = self.send(reader, request)
            assert response.status == HTTPStatus.OK, f"{reader} in {self._directory}: {response}"

    def await_every_database(self) -> None:
        """Wait until each process has read all databases.

        Until then, a process remembers the last outage, which would shorten its next wait.
        """
        request = Request("POST", "/step", {"action": "read_every_database"})
        for reader in ONE_READER_PER_PROCESS:
            wait_until(
                lambda reader=reader: self.send(reader, request).status == HTTPStatus.OK,
                f"{reader} in {self._directory} to read",
            )

    def worker_pauses(self) -> int:
        """Return how often a task has paused for an outage, in which other readers fail."""
        return (self._directory / "celery.log").read_text().count("so it pauses until")

    def send(self, reader: str, request: Request) -> Response:
        """Send a request to a web server, or hand the step in its data to any kind of reader."""
        if reader in (*PROTOCOLS, *CLICKS):
            return send(self.web[reader.removesuffix("-click")].path, request)
        if reader == "pool":
            return send(self.web["wsgi"].path, replace(request, path="/step/in-pool"))
        if reader == "consumer":
            reply = self._ask_consumer(request.data)
        else:
            reply = self._ask_worker(reader, request.data)
        return Response(*reply or (HTTPStatus.BAD_GATEWAY, "No reply arrived."))

    def _ask_consumer(self, step: object) -> Any:
        try:
            socket = self._idle_sockets.get_nowait()
        except Empty:
            path = str(self.web["asgi"].path)
            connecting = unix_connect(path, open_timeout=TIMEOUT_S, ping_interval=None)
            socket = self._cleanup.enter_context(connecting)
        socket.send(json.dumps(step))
        reply = json.loads(socket.recv(TIMEOUT_S))
        self._idle_sockets.put(socket)
        return reply

    def _ask_worker(self, reader: str, step: object) -> Any:
        message = new_message(step)
        if reader == "task":
            self._celery.send_task(TASK, [message], queue=self._mailboxes.queue)
        else:
            self._mailboxes.put(reader, message)
        return self._mailboxes.await_reply(message)

    def _start_web_server(self, protocol: str) -> WebServer:
        application = f"{PROJECT}.applications.{protocol}"
        log = self._directory / f"{protocol}.log"
        return start_web_server(self._cleanup, application, self._environment, log, self._root)
