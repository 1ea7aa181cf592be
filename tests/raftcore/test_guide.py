"""Tests that the `raftcore` guide is accurate and that its example programs run."""

from __future__ import annotations

import ast
import inspect
import os
import random
import re
import socket
import subprocess
import sys
import time
import tomllib
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path

import pytest

import raftcore
import raftcore.snapshot_stream
import raftcore.storage
from raftcore import Config, RaftCore
from tests import ROOT

pytestmark = pytest.mark.extended

PROGRAMS = ROOT / "docs/examples"
GUIDE = (ROOT / "docs/raftcore.md").read_text()
SMALLEST = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
SECONDS_MAX = 120
"""A program that runs longer than this is assumed to hang."""


def run(*arguments: str, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run a new interpreter that imports `raftcore` from this checkout."""
    return subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )


def test_inline_example_in_guide_runs():
    (program,) = SMALLEST
    result = run("-c", program)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.endswith("2 COMMAND b'colour=red'\n")


def test_every_program_is_linked():
    linked = set(re.findall(r"\(examples/(\w+\.py)\)", GUIDE))
    assert linked == {path.name for path in PROGRAMS.glob("*.py")}


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("demo.py", "a command is key=value\n"),
        ("witness.py", "witness\n"),
        ("pieces.py", "3000000 bytes in "),
        ("traced.py", '"commit_index":3'),
        ("seeds.py", ""),
    ],
)
def test_a_program_of_the_guide_runs(name, says):
    result = run(name, directory=PROGRAMS)
    assert result.returncode == 0, result.stderr
    assert says in result.stdout
    assert result.stderr == ""


SERVERS = ("n1", "n2", "n3", "n4")
FOUNDERS = SERVERS[:3]


class Servers:
    """Runs the guide's example servers as processes, and queries them with the example client."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.stack = stack
        self.ports = free_pairs_of_ports(len(SERVERS))
        self.addresses = {
            name: f"127.0.0.1:{port}" for name, port in zip(SERVERS, self.ports, strict=True)
        }
        self.processes = {}

    def start(self, name, names=FOUNDERS):
        founders = [f"{founder}={self.addresses[founder]}" for founder in names]
        own = f"{name}={self.addresses[name]}"
        process = subprocess.Popen(
            [sys.executable, "-W", "error", "server.py", own, str(self.directory), *founders],
            cwd=PROGRAMS,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stderr=subprocess.PIPE,
            text=True,
        )
        self.processes[name] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def ask(self, *words, at=FOUNDERS):
        result = run(
            "client.py", ",".join(self.addresses[name] for name in at), *words, directory=PROGRAMS
        )
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def ask_until(self, answer, *words, at=FOUNDERS):
        end = time.monotonic() + SECONDS_MAX
        while (said := self.ask(*words, at=at)) != answer:
            assert time.monotonic() < end, said


def free_pairs_of_ports(count):
    """Find `count` pairs of consecutive free ports, and return the first port of each.

    A server uses one port for members and the next for clients. The ports are below the ephemeral
    range, so that an outgoing connection cannot take one before the server binds it.
    """
    found = []
    while len(found) < count:
        with ExitStack() as stack, suppress(OSError):
            sockets = [stack.enter_context(socket.socket()) for _ in range(2)]
            port = random.randrange(10_000, 30_000)
            for place, end in enumerate(sockets):
                end.bind(("127.0.0.1", port + place))
            if not any(abs(port - other) < 2 for other in found):
                found.append(port)
    return found


@pytest.fixture
def servers(tmp_path):
    with ExitStack() as stack:
        yield Servers(tmp_path, stack)


def test_example_servers_add_a_member_and_survive_a_crash(servers):
    for name in FOUNDERS:
        servers.start(name)
    assert servers.ask("set", "colour", "red") == "ok None"
    assert servers.ask("get", "colour", at=["n3"]) == "ok red"
    assert servers.ask("set", "nothing").startswith("refused: set, get")
    assert servers.ask("promote", "n4").startswith("refused: 'n4' is not a member")

    assert servers.ask("set", "address/n4", servers.addresses["n4"]) == "ok None"
    servers.start("n4")
    servers.ask_until("ok None", "add", "n4")
    servers.ask_until("ok None", "promote", "n4")
    servers.ask_until("ok None", "transfer", "n4")
    assert servers.ask("get", "colour", at=["n4"]) == "ok red"

    servers.processes["n2"].kill()
    assert servers.ask("set", "colour", "blue") == "ok red"
    servers.start("n2")
    assert servers.ask("get", "colour", at=["n2"]) == "ok blue"


@pytest.mark.skipif(sys.platform != "linux", reason="takes another process's disk away")
def test_example_server_exits_when_its_log_fails(servers):
    import resource

    servers.start("n1", ["n1"])
    servers.ask_until("ok red", "set", "colour", "red", at=["n1"])
    process = servers.processes["n1"]
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (0, 0))
    with socket.create_connection(("127.0.0.1", servers.ports[0] + 1)) as client:
        client.sendall(b"set colour blue\n")
        assert process.wait(SECONDS_MAX) == 1
    assert "n1 has stopped: LogFailed" in process.stderr.read()


def test_closing_one_node_over_tcp_leaves_the_others_alone(tmp_path):
    code = """
import asyncio, sys
from pathlib import Path
from raftcore import Config, Membership, Role
from machine import KeyValues
from node import Stopped
from tcp import TcpNode

async def main(directory, ports):
    book = {f"n{number}": ("127.0.0.1", port) for number, port in enumerate(ports, 1)}
    members = Membership(frozenset(book))
    nodes = {name: TcpNode(Config(name), directory / name, members, KeyValues(), book.get) for name in book}
    for name, node in nodes.items():
        await node.start(book[name])

    async def leader():
        while True:
            for node in nodes.values():
                if node.node.core.role is Role.LEADER:
                    return node
            await asyncio.sleep(0.05)

    async with asyncio.timeout(60):
        for value in ("red", "blue"):
            one = await leader()
            await asyncio.wrap_future(one.call(one.node.propose, f"colour={value}".encode()))
            await nodes.pop(one.node.name).close()
            await one.close()  # twice is no harm
            assert isinstance(await one.ended, Stopped)
            try:
                one.call(one.node.read, "colour")
            except Stopped:
                continue
            raise AssertionError
    for node in nodes.values():
        await node.close()
    print("both")

asyncio.run(main(Path(sys.argv[1]), map(int, sys.argv[2:])))
"""
    ports = map(str, free_pairs_of_ports(3))
    result = run("-c", code, str(tmp_path), *ports, directory=PROGRAMS)
    assert result.returncode == 0, result.stderr
    assert (result.stdout, result.stderr) == ("both\n", "")


MISTAKES = """
import sys
from pathlib import Path
from raftcore import AddLearner, Config, Malformed, Membership, Refused, Snapshot, SnapshotMeta
from raftcore.codec import encode_message
from machine import KeyValues, Rejected
from node import Node

founders = Membership(frozenset({"n1"}))
node = Node(Config("n1", snapshots=True), Path(sys.argv[1]), founders, KeyValues(), lambda *_: True, 0)
node.timer(0)
message = encode_message(Snapshot(9, "n2", 1, SnapshotMeta(9, 9, 0, founders, 0, 100)))
for mistake in (
    lambda: node.propose("text", 1),
    lambda: node.propose(bytearray(b"a=b"), 1),
    lambda: node.change([AddLearner("")], 1),
    lambda: node.change([AddLearner("x" * 256)], 1),
    lambda: node.change(["n2"], 1),
    lambda: node.change([], 1),
    lambda: node.transfer("n2", 1),
    lambda: node.read(["no key"], 1).result(),
    lambda: node.propose(b"no command", 1).result(),
    lambda: node.propose(b"\\xff", 1).result(),
    lambda: node.receive(b"\\0", 1),
    lambda: node.receive(b"\\1" + len(message).to_bytes(4) + message + b"too short", 1),
):
    try:
        mistake()
    except (Malformed, Refused, Rejected, TypeError) as error:
        assert node.stopped is None
    else:
        raise AssertionError("this is no mistake")
assert node.propose(b"colour=red", 1).result() is None
node.stop()
node.stop()
"""


def test_example_driver_keeps_running_after_invalid_input(tmp_path):
    result = run("-c", MISTAKES, str(tmp_path), directory=PROGRAMS)
    assert result.returncode == 0, result.stderr


def test_requirements_in_guide_match_pyproject():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = next(name for name in project["dependencies"] if name.startswith("protobuf"))
    assert f'`pip install "{needed}"`' in GUIDE
    assert f"Python {project['requires-python'].removeprefix('>=')}" in GUIDE


def described(body: list[ast.stmt]) -> set[str]:
    """Return the names of the methods and attributes in a class body that have a docstring."""
    methods = {
        statement.name
        for statement in body
        if isinstance(statement, ast.FunctionDef) and ast.get_docstring(statement)
    }
    attributes = {
        statement.target.id
        for statement, below in pairwise(body)
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name)
        if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant)
    }
    return methods | attributes


@pytest.mark.parametrize(
    ("cls", "known"),
    [
        (Config, {"node_id"}),
        (RaftCore, {"role", "current_term", "commit_index", "last_index", "applied_index"}),
    ],
)
def test_the_code_describes_every_setting_and_input(cls, known):
    """The guide relies on these docstrings. Names in `known` are self-explanatory and have none."""
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef)
    names = {name for name in [*vars(cls), *cls.__annotations__] if not name.startswith("_")}
    assert names - described(definition.body) == known


def test_the_files_that_the_guide_names_exist():
    named = re.findall(r"`([\w/]+(?:\.py|/))`", GUIDE.split("## Reference\n")[1])
    assert len(named) > 8
    assert [name for name in named if not (ROOT / "raftcore" / name).exists()] == ["raftcore/"]


@pytest.mark.parametrize("module", [raftcore, raftcore.storage, raftcore.snapshot_stream])
def test_examples_import_only_public_names(module):
    """Every name that an example imports must be in the module's `__all__`."""
    pattern = rf"^from {re.escape(module.__name__)} import (\([^)]*\)|.*)$"
    code = "".join(path.read_text() for path in PROGRAMS.glob("*.py"))
    imported = re.findall(pattern, code, re.MULTILINE)
    assert imported
    assert {name for names in imported for name in re.findall(r"\w+", names)} <= set(module.__all__)


def test_nothing_but_the_standard_library_and_protobuf_is_needed():
    modules = "raftcore, raftcore.codec, raftcore.snapshot_stream, raftcore.storage, raftcore.trace"
    code = f"import sys; before = set(sys.modules); import {modules}; print(*set(sys.modules) - before)"
    result = run("-c", code)
    assert "raftcore.storage.wal" in result.stdout.split(), result.stderr
    foreign = [
        name
        for name in result.stdout.split()
        if name.partition(".")[0] not in {*sys.stdlib_module_names, "raftcore"}
        and not re.match(r"google(\.protobuf\b|\._upb\b|$)", name)
    ]
    assert foreign == []
