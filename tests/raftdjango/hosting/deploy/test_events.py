"""Events that a machine reports during a call, with a real process on the other end."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.machine import Machine
from raftdjango.hosting.deploy.remote import activation
from raftdjango.ops.errors import OperationAborted

SCRIPT = """
from raftdjango.hosting.deploy.remote import activation, server

def activate(site, timeout_s=90):
    server.SILENCE_TIMEOUT_S = timeout_s
    server.notify_and_wait("pause")
    server.notify("resume")

activation.activate = activate
server.serve()
"""


@pytest.fixture
def process():
    command = [sys.executable, "-c", SCRIPT]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as process:
        yield process


@pytest.fixture
def machine(process):
    connection = SimpleNamespace(
        # Each message follows a heartbeat.
        send=lambda line: process.stdin.write(b"\n" + line),
        lines=lambda: map(bytes.decode, process.stdout),
    )
    site = Config(name="shop", nodes={"n1": "https://n1.invalid:7001"}).site("n1")
    return Machine(site, connection, print)


def test_call_gets_the_result_of_its_own_event(machine):
    def fail():
        raise OperationAborted("n2 is down.")

    machine.event_handlers = {"pause": lambda: None, "resume": lambda: None}
    machine.call(activation.activate)
    machine.event_handlers["pause"] = fail
    with pytest.raises(OperationAborted, match="n2 is down"):
        machine.call(activation.activate)


@pytest.mark.parametrize("is_closed", [False, True])
def test_call_can_roll_back_if_the_deploy_disappears(machine, process, is_closed):
    machine._handle = lambda event: process.stdin.close() if is_closed else None
    with pytest.raises(OperationAborted, match="connection to the deploy was lost"):
        machine.call(activation.activate, timeout_s=1)
