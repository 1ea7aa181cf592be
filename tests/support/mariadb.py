"""A temporary MariaDB server."""

import os
import socket
import subprocess
import tempfile
from contextlib import contextmanager

from tests.support.needs import find
from tests.support.waiting import wait_until


@contextmanager
def running_mariadb():
    """Yield the path of a new server's private Unix socket. The server accepts any user."""
    with tempfile.TemporaryDirectory(prefix="mariadb") as data:
        path = f"{data}/socket"
        command = [
            find("mariadbd"),
            "--no-defaults",
            f"--datadir={data}",
            f"--tmpdir={data}",
            f"--socket={path}",
            "--skip-networking",
            "--loose-feedback=OFF",  # This plugin would send usage statistics.
            # Without accounts, the server can start from an empty directory.
            "--skip-grant-tables",
            "--debug-no-sync",
            "--innodb-flush-log-at-trx-commit=0",
            "--innodb-log-file-size=8M",
        ]
        if os.getuid() == 0:
            command.append("--user=root")
        with subprocess.Popen(command) as server:
            try:
                wait_until(lambda: _is_listening(server, path), "MariaDB")
                yield path
            finally:
                server.kill()


def _is_listening(server, path):
    assert server.poll() is None, "MariaDB has exited. See its captured output."
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(path) == 0
