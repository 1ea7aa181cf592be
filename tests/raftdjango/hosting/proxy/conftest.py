import os
import tempfile
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import pytest

from raftdjango.formats.wire.authority import authority_certificates
from raftdjango.hosting.proxy import routing
from raftdjango.hosting.proxy.options import Forwarding, Proxy
from tests.raftdjango.hosting.proxy.machines import Machine
from tests.support.needs import CURRENT_CADDY, find
from tests.support.waiting import TIMEOUT_S
from tests.system.conftest import slower_polling

__all__ = ["slower_polling"]

both_versions = pytest.mark.parametrize(
    "create",
    ["caddy", pytest.param(CURRENT_CADDY, marks=pytest.mark.needs(CURRENT_CADDY))],
    indirect=True,
)
_numbers = count()


def new_address():
    """Return a loopback address unique to this process, so that tests can use fixed ports."""
    high, low = divmod(os.getpid(), 256)
    return f"127.{1 + high % 250}.{low}.{1 + next(_numbers) % 250}"


@pytest.fixture
def directory():
    # The paths of pytest's own directories are too long for sockets.
    with tempfile.TemporaryDirectory(prefix="proxy") as name:
        yield Path(name)


@pytest.fixture
def create(directory, monkeypatch, request):
    """A function that creates machines with the given options of `Proxy`, without starting Caddy."""
    program = getattr(request, "param", "caddy")
    # On a busy machine, a healthy server could otherwise be considered unresponsive.
    monkeypatch.setattr(routing, "HEALTH_TIMEOUT", f"{TIMEOUT_S}s")

    def create(size=3, *, authority="", **options):
        hosts = {f"n{number + 1}": new_address() for number in range(size)}
        secrets = ["new", "old"]
        ca_file = directory / "ca.crt"  # Only the tests' clients need this file.
        ca_file.write_text(authority_certificates(secrets))
        machines = []
        for node in hosts:
            proxy = Proxy(
                name="shop",
                hosts=hosts,
                port=6800,
                http_port=6880,
                https_port=6843,
                request_timeout_s=60,
                forwarding=Forwarding(port=6802, secrets=secrets, ca_file=str(ca_file))
                if size > 1
                else None,
                **options,
            )
            machine = Machine(find("caddy"), proxy, node, directory / node, authority)
            if program == CURRENT_CADDY:
                machine.caddy.use_current_version()
            machines.append(cleanup.enter_context(closing(machine)))
        return machines

    with ExitStack() as cleanup:
        yield create


@pytest.fixture
def start(create):
    def start(size=3, **options):
        machines = create(size, **options)
        # The first machine starts last, so that its first health checks find the peers.
        for machine in reversed(machines):
            machine.caddy.start()
        return machines

    return start
