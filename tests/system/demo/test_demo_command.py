"""Tests of the startup checks and process management of `manage.py demo`."""

from __future__ import annotations

import io
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from demo_site.layout import BASE_DIR, Layout, current_layout, manage_command, save_layout
from demo_site.processes import (
    DemoProcess,
    ProcessList,
    find_manually_started,
    started_at,
    wait_for_exit,
)
from demo_site.supervisor import Supervisor
from tests.support.waiting import wait_until
from tests.system.demo.ports import free_layout

pytestmark = pytest.mark.extended

SLEEP = "import time; print('asleep', flush=True); time.sleep(600)"
STUBBORN = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); " + SLEEP
CALM = (
    "import signal, sys; signal.signal(signal.SIGTERM, lambda *a: (print('bye'), sys.exit())); "
    + SLEEP
)


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DEMO_FOLDER", str(tmp_path))
    for variable in ("DEMO_NODES", "DEMO_BASE_PORT"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) as process:
        yield process
        process.kill()


HOLD = """
import fcntl, os, pathlib, sys, time
from demo_site.processes import register_process
directory = pathlib.Path(os.environ["DEMO_FOLDER"]) / os.environ["RAFTDJANGO_NODE_ID"]
if sys.argv[1] == "node":
    lock = (directory / "raft").mkdir(parents=True) or (directory / "raft/lock").open("w")
    fcntl.flock(lock, fcntl.LOCK_EX)
    print(os.getpid(), file=lock, flush=True)
else:
    register_process(directory)
print("up", flush=True)
time.sleep(600)
"""
ByHand = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def by_hand(directory: Path) -> Iterator[ByHand]:
    """A function that starts a process that imitates a manually started raftnode or site."""
    with ExitStack() as stack:

        def start(node_id: str, kind: str, where: Path = directory) -> subprocess.Popen[str]:
            process = subprocess.Popen(
                [sys.executable, "-c", HOLD, kind, "raftnode"],
                cwd=BASE_DIR,
                env={**os.environ, "DEMO_FOLDER": str(where), "RAFTDJANGO_NODE_ID": node_id},
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout is not None
            assert process.stdout.readline() == "up\n"
            return process

        yield start


def demo(**options: Any) -> str:
    out = io.StringIO()
    call_command("demo", stdout=out, no_color=True, **options)
    return out.getvalue()


class TestStartupErrors:
    def start_error(self, **options: Any) -> CommandError:
        with pytest.raises(CommandError) as caught:
            demo(**options)
        return caught.value

    def test_start_fails_when_port_is_in_use(self, directory: Path) -> None:
        layout = free_layout()
        port = layout.raft_port("n1")
        with socket.create_server(("127.0.0.1", port)):
            error = self.start_error(nodes=1, base_port=layout.base_port)
        assert f"port {port} is in use" in str(error)
        assert "make demo PORT=" in str(error)
        assert "demo-clean" not in str(error), "there is nothing to forget"
        assert list(directory.iterdir()) == []

    def test_port_conflict_with_existing_data_suggests_demo_clean_first(
        self, directory: Path
    ) -> None:
        """Changing only the ports would not help, because the Raft log records the addresses."""
        layout = free_layout()
        with socket.create_server(("127.0.0.1", layout.raft_port("n1"))):
            save_layout(directory, layout)
            text = str(self.start_error())
        assert text.index("make demo-clean") < text.index("make demo PORT=")

    @pytest.mark.parametrize(
        "options", [{"nodes": 0}, {"nodes": 10}, {"base_port": 80}, {"base_port": 65000}]
    )
    def test_invalid_options_exit_with_status_2(
        self, directory: Path, options: dict[str, int]
    ) -> None:
        assert self.start_error(**options).returncode == 2

    @pytest.mark.parametrize("options", [{"nodes": 5}, {"base_port": 17000}])
    def test_start_fails_when_existing_data_has_another_layout(
        self, directory: Path, options: dict[str, int]
    ) -> None:
        save_layout(directory, Layout(nodes=3, base_port=7000))
        error = self.start_error(**options)
        assert "3 node(s) starting at port 7001" in str(error)
        assert "PORT" in str(error)
        assert "make demo-clean" in str(error)

    def test_start_fails_when_demo_is_already_running(
        self, directory: Path, sleeper: subprocess.Popen[bytes]
    ) -> None:
        ProcessList(directory).save([DemoProcess.of("n1 node", sleeper.pid)])
        error = self.start_error()
        assert str(sleeper.pid) in str(error)
        assert "demo --stop" in str(error)

    def test_start_fails_when_manually_started_raftnode_is_running(
        self, directory: Path, by_hand: ByHand
    ) -> None:
        process = by_hand("n2", "node")
        error = self.start_error()
        assert f"n2 node ({process.pid})" in str(error)
        assert "make demo-stop" in str(error)


def test_logs_go_to_files_and_a_failure_shows_its_cause(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "print('INFO chatter'); print('2026-12-26T14:02:00.300Z ERROR disk: trouble'); raise SystemExit('the cause')"
    start = Supervisor.start

    def failing(self: Supervisor, node_id: str, kind: str, *arguments: str) -> Any:
        return start(self, node_id, kind, "shell", "--no-imports", "-c", code)

    monkeypatch.setattr(Supervisor, "start", failing)
    monkeypatch.setattr(Supervisor, "handle_signals", lambda self: None)
    out = io.StringIO()
    log = directory / "n1/node.log"
    with pytest.raises(
        CommandError, match=rf"(?s)status 1\. The last lines of {log} are:.*the cause"
    ):
        call_command("demo", nodes=1, base_port=free_layout().base_port, stdout=out, no_color=True)
    assert "n1 node: 2026-12-26T14:02:00.300Z ERROR disk: trouble" in out.getvalue()
    assert "[1/3] Starting the raftnodes" in out.getvalue()
    assert "chatter" not in out.getvalue()
    assert "INFO chatter" in log.read_text()


class TestMake:
    """The make commands that the demo's messages suggest."""

    def runs(self, *arguments: str, **environment: str) -> str:
        """The last command that make would run for `demo`."""
        done = subprocess.run(
            ["make", "--dry-run", "demo", *arguments],
            cwd=BASE_DIR,
            # Don't inherit the variables of an enclosing `make test`.
            env={"PATH": os.environ["PATH"], **environment},
            capture_output=True,
            text=True,
            check=True,
        )
        return " ".join(done.stdout.splitlines()[-1].split())

    def test_make_passes_port_and_arguments_to_the_command(self) -> None:
        assert self.runs("PORT=9000").endswith("manage.py demo --base-port 9000")
        assert self.runs("ARGS=--base-port 9000").endswith("manage.py demo --base-port 9000")
        assert self.runs("PORT=9000", "ARGS=--nodes 5").endswith("--base-port 9000 --nodes 5")

    def test_a_port_in_the_environment_is_ignored(self) -> None:
        assert self.runs(PORT="9000").endswith("manage.py demo")


class TestLayout:
    def test_ports_follow_from_the_base_port(self) -> None:
        layout = Layout(nodes=2, base_port=7000)
        assert layout.node_ids == ["n1", "n2"]
        assert layout.raft_url("n2") == "http://127.0.0.1:7002"
        assert layout.site_url("n2") == "http://127.0.0.1:8002/"

    def test_commands_can_be_pasted(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        words = manage_command("raftnode", node_id="n2").split()
        assert words[:2] == ["RAFTDJANGO_NODE_ID=n2", f"DEMO_FOLDER={directory}"]
        assert words[-2:] == ["manage.py", "raftnode"]
        assert (BASE_DIR / words[2]).exists()
        monkeypatch.delenv("DEMO_FOLDER")
        assert "DEMO_FOLDER" not in manage_command("raftnode")

    def test_environment_wins_over_existing_data(
        self, directory: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        assert current_layout() == Layout(3, 7000)
        save_layout(directory, Layout(5, 9000))
        assert current_layout() == Layout(5, 9000)
        monkeypatch.setenv("DEMO_NODES", "1")
        assert current_layout() == Layout(1, 9000)


class TestStop:
    def test_stop_says_that_no_demo_runs(self, directory: Path) -> None:
        assert "No demo is running." in demo(stop=True)

    def test_stop_terminates_leftover_processes(
        self, directory: Path, sleeper: subprocess.Popen[bytes]
    ) -> None:
        ProcessList(directory).save([DemoProcess.of("n1 node", sleeper.pid)])
        assert "Stopped." in demo(stop=True)
        assert sleeper.wait(10) == -signal.SIGTERM
        assert not (directory / "processes.json").exists()

    def test_stop_ignores_unrelated_process_with_reused_pid(
        self, directory: Path, sleeper: subprocess.Popen[bytes]
    ) -> None:
        stranger = ["n1 node", sleeper.pid, "another start"]
        (directory / "processes.json").write_text(json.dumps([stranger]))
        assert "No demo is running." in demo(stop=True)
        DemoProcess("n1 node", sleeper.pid, "another start").signal(signal.SIGKILL)
        assert sleeper.poll() is None

    def test_stop_terminates_manually_started_processes(
        self, directory: Path, by_hand: ByHand
    ) -> None:
        processes = [by_hand("n1", "site"), by_hand("n2", "node")]
        assert [p.name for p in find_manually_started(directory)] == ["n1 site", "n2 node"]
        assert "Stopped." in demo(stop=True)
        assert [process.wait(30) for process in processes] == [-signal.SIGTERM] * 2
        assert find_manually_started(directory) == []

    def test_stop_ignores_raftnodes_of_other_directories(
        self, directory: Path, by_hand: ByHand, tmp_path_factory: pytest.TempPathFactory
    ) -> None:
        """A stale lock file in this directory contains the other raftnode's process ID."""
        other = by_hand("n1", "node", tmp_path_factory.mktemp("other"))
        (directory / "n1/raft").mkdir(parents=True)
        (directory / "n1/raft/lock").write_text(f"{other.pid}\n")
        assert "No demo is running." in demo(stop=True)
        assert other.poll() is None

    def test_start_time_is_stable_and_empty_after_exit(
        self, sleeper: subprocess.Popen[bytes]
    ) -> None:
        assert started_at(sleeper.pid) == started_at(sleeper.pid) != ""
        sleeper.kill()
        sleeper.wait()
        assert started_at(sleeper.pid) == ""

    def test_zombie_counts_as_exited(self) -> None:
        child = os.fork()
        if child == 0:
            os._exit(0)
        recorded = DemoProcess.of("zombie", child)
        assert wait_for_exit([recorded], 30) == []
        os.waitpid(child, 0)


class TestSupervisor:
    @pytest.fixture
    def supervisor(self, directory: Path) -> Iterator[Supervisor]:
        self.said: list[tuple[str, str]] = []
        supervisor = Supervisor(directory, Layout(1), lambda *line: self.said.append(line))
        yield supervisor
        for child in supervisor.children:
            child.send_signal(signal.SIGKILL)
            child.wait(10)

    def start(self, supervisor: Supervisor, kind: str, code: str) -> Any:
        child = supervisor.start("n1", kind, "shell", "--no-imports", "-c", code)
        wait_until(lambda: (f"n1 {kind}", "asleep") in self.said, "the process to start")
        return child

    def test_sites_stop_before_nodes(self, supervisor: Supervisor) -> None:
        node = self.start(supervisor, "node", CALM)
        site = self.start(supervisor, "site", CALM)
        assert {p.name for p in supervisor.process_list.load()} == {"demo", "n1 node", "n1 site"}
        assert supervisor.stop() == []
        assert [name for name, line in self.said if line == "bye"] == ["n1 site", "n1 node"]
        assert (node.exit_code, site.exit_code) == (0, 0)
        assert supervisor.process_list.load() == []

    def test_supervisor_also_stops_manually_started_processes(
        self, supervisor: Supervisor, by_hand: ByHand
    ) -> None:
        self.start(supervisor, "node", CALM)
        others = [by_hand("n1", "site"), by_hand("n2", "node")]
        assert supervisor.stop() == []
        assert [process.wait(30) for process in others] == [-signal.SIGTERM] * 2

    def test_second_signal_kills(self, supervisor: Supervisor) -> None:
        child = self.start(supervisor, "node", STUBBORN)
        supervisor._handle_signal(signal.SIGINT, None)
        assert not supervisor.force_stop
        supervisor._handle_signal(signal.SIGINT, None)
        assert supervisor.stop() == ["n1 node"]
        assert child.exit_code == -signal.SIGKILL

    def test_child_exit_is_reported_once(self, supervisor: Supervisor) -> None:
        child = self.start(supervisor, "node", SLEEP)
        assert supervisor.collect_exited() == []
        child.send_signal(signal.SIGKILL)
        child.wait(10)
        assert supervisor.collect_exited() == [child]
        assert supervisor.collect_exited() == []
        assert list(child.last_lines)[-1] == "asleep"

    def test_one_set_of_settings_serves_every_node(self, supervisor: Supervisor) -> None:
        code = (
            "from django.conf import settings as s; from raftdjango.conf import get_settings; "
            "print(get_settings().node_id, s.DATABASES['default']['NAME'], "
            "get_settings().data_dir); print('asleep')"
        )
        self.start(supervisor, "node", code)
        directory = supervisor.directory
        assert ("n1 node", f"n1 {directory}/n1/db.sqlite3 {directory}/n1/raft") in self.said
