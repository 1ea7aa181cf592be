"""Redis and RabbitMQ on free loopback ports, which a test can kill and restart."""

from __future__ import annotations

import os
import socket
import subprocess
from pathlib import Path
from typing import Any

from tests.support.harness import Server, free_ports
from tests.support.needs import find


class Broker(Server):
    """A message broker that keeps its data in a directory."""

    settings: dict[str, Any]
    """The settings with which Celery uses this broker."""

    def answers(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), timeout=1) as connection:
                # RabbitMQ replies with its protocol header.
                connection.sendall(b"PING\r\nPING\r\n")
                return bool(connection.recv(1))
        except OSError:
            return False


class Itself:
    """A broker that is provided by the cluster itself."""

    def __init__(self, alias: str = "", **settings: Any) -> None:
        self.settings = {"CELERY_BROKER_URL": f"raftdjango://{alias}", **settings}


class Redis(Broker):
    """A Redis server that writes each message to disk before acknowledging it."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        (port,) = free_ports(1)
        command = [find("redis-server"), "--port", str(port), "--bind", "127.0.0.1"]
        command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        super().__init__(command, port=port, log=directory / "log", cwd=directory)
        self.settings = {
            "CELERY_BROKER_URL": f"redis://127.0.0.1:{port}/0",
            # A killed worker's tasks are redelivered after this many seconds instead of an hour.
            "CELERY_BROKER_TRANSPORT_OPTIONS": {
                "visibility_timeout": 10,
                "unacked_restore_interval": 1,
                "unacked_restore_throttle": 1,
            },
        }


class RabbitMQ(Broker):
    """RabbitMQ with a separately started Erlang name server.

    If RabbitMQ started the name server itself, the name server would outlive the broker.
    """

    def __init__(self, directory: Path) -> None:
        program = find("rabbitmq-server")
        directory.mkdir()
        (directory / "plugins").write_text("[].")
        port, names_port, peer_port, control_port = free_ports(4)
        # Erlang would listen on all addresses, and its idle threads would spin.
        erlang = (
            "-kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"
        )
        environment = os.environ | {
            "HOME": str(directory),
            "ERL_EPMD_PORT": str(names_port),
            "RABBITMQ_NODENAME": f"test{port}@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(peer_port),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": erlang,
            "RABBITMQ_CTL_ERL_ARGS": erlang,
            "RABBITMQ_CTL_DIST_PORT_MIN": str(control_port),
            "RABBITMQ_CTL_DIST_PORT_MAX": str(control_port),
            "RABBITMQ_MNESIA_BASE": str(directory / "data"),
            "RABBITMQ_LOG_BASE": str(directory),
            "RABBITMQ_PID_FILE": str(directory / "pid"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
            "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        }
        log = directory / "log"
        super().__init__([program], port=port, log=log, environment=environment, cwd=directory)
        self.settings = {"CELERY_BROKER_URL": f"amqp://guest:guest@127.0.0.1:{port}//"}
        epmd = ["epmd", "-port", str(names_port), "-address", "127.0.0.1"]
        self._names = Server(epmd, port=names_port, log=log)
        self._names.start()

    def control(self, *arguments: str) -> str:
        """Run `rabbitmqctl`, and return what it prints."""
        command = [find("rabbitmqctl"), "--silent", *arguments]
        return subprocess.check_output(command, env=self._environment, text=True)

    def close(self) -> None:
        super().close()
        self._names.close()
