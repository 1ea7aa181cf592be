"""A temporary PostgreSQL server."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.support.harness import free_ports
from tests.support.needs import find
from tests.support.waiting import wait_until


@contextmanager
def running_postgresql():
    """Yield the port of a new server on 127.0.0.1, whose superuser is named "site"."""
    programs = Path(find("initdb")).resolve().parent
    (port,) = free_ports(1)
    user = "postgres" if os.getuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory(prefix="postgresql") as data:
        if user:
            shutil.chown(data, user)
        options = ["--auth=trust", "--username=site", "--encoding=UTF8", "--no-sync"]
        subprocess.run([programs / "initdb", *options, data], user=user, cwd="/", check=True)
        command = [programs / "postgres", "-F", "-D", data, "-k", data, "-h", "127.0.0.1"]
        is_ready = [programs / "pg_isready", "-q", "-h", "127.0.0.1", "-p", str(port)]
        with subprocess.Popen([*command, "-p", str(port)], user=user, cwd="/") as server:
            try:
                wait_until(lambda: subprocess.call(is_ready) == 0, "PostgreSQL")
                yield port
            finally:
                server.terminate()
