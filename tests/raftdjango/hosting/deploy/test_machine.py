"""Tests of logins and remote calls through the real `ssh` client."""

import json
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import paramiko
import pytest

from raftdjango.hosting.deploy import machine as machine_module
from raftdjango.hosting.deploy import ssh
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.machine import Machine
from raftdjango.hosting.deploy.remote import analysis
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.ssh_server import REMOTE_PYTHON, Server, configure_client
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.needs("ssh")


@pytest.fixture
def ssh_directory(tmp_path, monkeypatch):
    return configure_client(tmp_path, monkeypatch)


@pytest.fixture
def server(ssh_directory):
    user_key = paramiko.ECDSAKey.generate()
    user_key.write_private_key_file(str(ssh_directory / "key"))
    with closing(Server(user_key)) as server:
        yield server


def connect(server, *, trust_new_hosts=True):
    return ssh.Connection(f"admin@127.0.0.1:{server.port}", trust_new_hosts=trust_new_hosts)


@pytest.fixture
def machine(server, monkeypatch):
    monkeypatch.setattr(machine_module, "PYTHON", REMOTE_PYTHON)
    site = Config(name="shop", nodes={"n1": "http://127.0.0.1:1"}).site("n1")
    with closing(Machine(site, connect(server), print)) as machine:
        machine.start()
        yield machine


@pytest.mark.parametrize(
    ("destination", "arguments"),
    [
        ("web1", "-- web1"),
        ("a@example.com@web1:2222", "-p 2222 -- a@example.com@web1"),
        ("admin@2001:db8::1", "-- admin@2001:db8::1"),
        ("[2001:db8::1]:2222", "-p 2222 -- 2001:db8::1"),
        ("-v", "-- -v"),
    ],
)
def test_destinations(destination, arguments):
    assert ssh.destination_arguments(destination) == arguments.split()


def test_unknown_host_must_be_trusted_once(server, monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_SITE_OPTION", "")
    with pytest.raises(OperationAborted, match=r"(?s)verification failed.*--trust-new-hosts"):
        connect(server, trust_new_hosts=False)
    connect(server).close()
    connect(server, trust_new_hosts=False).close()


def test_changed_host_key_is_rejected_until_the_old_key_is_forgotten(server, ssh_directory):
    connect(server).close()
    server.host_key = paramiko.ECDSAKey.generate()
    with pytest.raises(OperationAborted, match=r"(?s)HAS CHANGED.*ssh-keygen -R ADDRESS"):
        connect(server)
    address = f"[127.0.0.1]:{server.port}"
    subprocess.run(["ssh-keygen", "-f", ssh_directory / "known_hosts", "-R", address], check=True)
    connect(server).close()


def test_included_configuration_and_a_new_jump_host(server, ssh_directory):
    included = ssh_directory / "work.conf"
    included.write_text(
        f"User admin\nHostName 127.0.0.1\nPort {server.port}\n"
        "Host web1\nHostKeyAlias web1\nProxyJump bastion\nRemoteCommand tmux\nRequestTTY force\n"
    )
    included.chmod(0o600)
    with closing(ssh.Connection("web1", trust_new_hosts=True)) as connection:
        assert connection.run(["echo", "hello"], TIMEOUT_S) == (0, "hello")
    assert len((ssh_directory / "known_hosts").read_text().splitlines()) == 2


def test_other_logins_cannot_come_to_depend_on_the_connection(server, ssh_directory, monkeypatch):
    monkeypatch.chdir(ssh_directory)  # An absolute path may be too long for a socket.
    with (ssh_directory / "config").open("a") as config:
        config.write("ControlMaster auto\nControlPath master\n")
    with closing(connect(server)):
        assert not (ssh_directory / "master").exists()


def test_rejected_login_names_a_command_that_reproduces_it(server):
    server.user_key = None
    with pytest.raises(OperationAborted, match="Permission denied") as error:
        connect(server)
    command = shlex.split(str(error.value).rpartition(": ")[2])
    assert b"Permission denied" in subprocess.run(command, capture_output=True).stderr


def test_message_of_a_forced_command_is_shown(server):
    server.forced_command = "read line; echo Please log in as ubuntu."
    with pytest.raises(OperationAborted, match="log in as ubuntu"):
        connect(server)


def test_commands_share_one_login(server):
    text = "100% \"é\" '$(x)'\n~."
    with closing(connect(server)) as connection:
        assert connection.run(["cat"], TIMEOUT_S) == (0, "")
        assert connection.run(["sh", "-c", "echo no >&2; exit 255"], TIMEOUT_S) == (255, "no")
        assert connection.run(["printf", "%s", text], TIMEOUT_S) == (0, text)
    assert server.commands == ["sh"]


@pytest.mark.parametrize("side", ["laptop", "machine"])
def test_closed_connection_interrupts_a_running_command(server, tmp_path, side):
    marker = tmp_path / "running"
    command = ["sh", "-c", 'touch "$0"; while test -e "$0"; do sleep 0.05; done', str(marker)]
    with ThreadPoolExecutor() as pool, closing(connect(server)) as connection:
        result = pool.submit(connection.run, command, TIMEOUT_S)
        wait_until(marker.exists, "the command")
        if side == "laptop":
            connection.close()
        else:
            server.disconnect()
        error = result.exception()
        marker.unlink()
    assert isinstance(error, ConnectionError)


def test_calls_pass_text_and_errors_outside_the_command_line(machine, server, tmp_path):
    path = tmp_path / "100% \"é\" '$(x)'\n.json"
    assert machine.call(analysis.read_record, str(path)) == {}
    path.write_text(json.dumps({"text": "é" * 20_000}, ensure_ascii=False), encoding="utf-8")
    assert machine.call(analysis.read_record, str(path)) == {"text": "é" * 20_000}
    with pytest.raises(OperationAborted, match="operating system reported an error"):
        machine.call(analysis.read_record, str(tmp_path))
    assert str(tmp_path) not in "".join(server.commands)


def test_crash_on_the_machine_is_reported_with_its_output(machine):
    with pytest.raises(OperationAborted, match=r"(?s)connection .* was lost.*TypeError"):
        machine.call(analysis.read_record)


def test_process_exits_when_the_connection_is_closed(machine, server, tmp_path):
    machine.call(analysis.read_record, str(tmp_path / "missing"))
    machine.close()
    assert server.processes[-1].wait() == 0
    with pytest.raises(OperationAborted, match="was lost"):
        machine.call(analysis.read_record, str(tmp_path / "missing"))
