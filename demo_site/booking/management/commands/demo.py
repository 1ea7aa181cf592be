"""`manage.py demo` runs a whole cluster on this machine, for trying things out.

Each node has three processes: a `raftnode`, a web server and a Celery worker. The node's files are
in `.demo/<node>/`, and so are the logs.
"""

from __future__ import annotations

import errno
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from demo_site.layout import (
    BASE_DIR,
    Layout,
    demo_folder,
    manage_command,
    save_layout,
    saved_layout,
)
from demo_site.processes import ProcessList, end, started_by_hand, wait_for_end
from demo_site.supervisor import Child, Supervisor, child_environment

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

NODES_MAX = 9
START_TIMEOUT_S = 300.0
STOP_TIMEOUT_S = 40.0
POLL_S = 0.2
OTHER_BASE_PORTS = (17000, 27000, 37000, 47000)
VERBS = {"node": "raftnode", "site": "serve", "worker": "work", "import": "import_cities"}
ERROR = re.compile(r"([\d:.,TZ-]+ )*(ERROR|CRITICAL) ")
"""How the logs begin the line of an error."""


class Command(BaseCommand):
    """Starts or stops the demo cluster, whose processes `demo_site.supervisor` manages."""

    help = "Starts a cluster with its sites on this machine; Ctrl-C stops it."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--nodes", type=int, help="how many (default: 3, or as many as before)")
        parser.add_argument(
            "--base-port",
            type=int,
            metavar="P",
            help="raftnodes from P+1, DNS from P+501, sites from P+1001 "
            "(default: 7000, or as before)",
        )
        parser.add_argument(
            "--detach",
            action="store_true",
            help="leave it running and return when the sites answer",
        )
        parser.add_argument("--stop", action="store_true", help="stop a demo left running")

    def handle(
        self, *, nodes: int | None, base_port: int | None, detach: bool, stop: bool, **options: Any
    ) -> None:
        directory = demo_folder()
        if stop:
            return self._stop(directory)
        layout = self._layout(directory, nodes, base_port)
        self._refuse_if_running(directory)
        if taken := _taken_ports(layout):
            raise CommandError(_ports_error(taken, directory))
        save_layout(directory, layout)
        for node_id in layout.node_ids:
            (directory / node_id).mkdir(parents=True, exist_ok=True)
        return self._detach(directory, layout) if detach else self._run(directory, layout)

    # Before anything starts

    def _layout(self, directory: Path, nodes: int | None, base_port: int | None) -> Layout:
        saved = saved_layout(directory)
        asked = saved or Layout()
        layout = Layout(
            nodes=asked.nodes if nodes is None else nodes,
            base_port=asked.base_port if base_port is None else base_port,
        )
        if not 1 <= layout.nodes <= NODES_MAX:
            raise CommandError(f"--nodes must be from 1 to {NODES_MAX}.", returncode=2)
        if not 1024 <= layout.base_port <= 65535 - 1000 - NODES_MAX:
            raise CommandError("--base-port must be from 1024 to 64526.", returncode=2)
        if saved and saved != layout:
            # The Raft log has recorded the nodes and their addresses since the bootstrap.
            raise CommandError(
                f"The data in {directory} belongs to {saved.nodes} nodes from port "
                f"{saved.base_port + 1}: their addresses are in its log. Start without PORT, "
                "--base-port and --nodes to go on with it, or forget it first: make demo-clean",
                returncode=2,
            )
        return layout

    def _refuse_if_running(self, directory: Path) -> None:
        running = ProcessList(directory).load()
        if running := [*running, *started_by_hand(directory, running)]:
            names = ", ".join(f"{process.name} ({process.pid})" for process in running)
            raise CommandError(
                f"A demo in {directory} is running: {names}. Stop it first: make demo-stop, which is "
                f"{manage_command('demo --stop')}"
            )

    # In the foreground

    def _run(self, directory: Path, layout: Layout) -> None:
        supervisor = Supervisor(directory, layout, self._logger(directory))
        supervisor.handle_signals()
        try:
            self._start(supervisor)
            self._watch(supervisor)
        finally:
            self.stdout.write("\nStopping. Ctrl-C again stops at once.")
            killed = supervisor.stop()
            if killed:
                self.stdout.write(self.style.WARNING(f"Killed: {', '.join(killed)}."))
            self.stdout.write("Stopped. The data is kept; start again to go on with it.")

    def _start(self, supervisor: Supervisor) -> None:
        layout = supervisor.layout
        started = time.monotonic()
        self.stdout.write(f"Starting. The logs are in {supervisor.directory}/n*/*.log")
        for node_id in layout.node_ids:
            supervisor.start(node_id, "node", "raftnode")
        for node_id in layout.node_ids:
            ready = f"{layout.raft_url(node_id)}/raft/v1/health/ready"
            self._wait(supervisor, lambda url=ready: _responds(url))
        prepare = supervisor.start("n1", "setup", "prepare_demo")
        self._wait(supervisor, lambda: prepare.exit_code == 0)
        prepare.reported = True
        for node_id in layout.node_ids:
            supervisor.start(node_id, "site", "serve")
        for node_id in layout.node_ids:
            self._wait(supervisor, lambda n=node_id: _responds(layout.site_url(n)))
        if supervisor.stopping.is_set():
            return
        self._addresses(layout, time.monotonic() - started)
        self.stdout.write("  All cities are imported in the background. Ctrl-C stops everything.\n")
        supervisor.start("n1", "import", "import_cities")
        for node_id in layout.node_ids:
            supervisor.start(node_id, "worker", "work")

    def _wait(self, supervisor: Supervisor, done: Any) -> None:
        """Wait until `done()` is true. Raise `CommandError` on a timeout, or if a child process
        fails.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while not supervisor.stopping.is_set() and not done():
            if dead := [child for child in supervisor.ended() if child.exit_code]:
                raise CommandError(_exit_report(supervisor.directory, dead[0]))
            if time.monotonic() >= deadline:
                said = [
                    f"{c.name}: {c.last_lines[-1]}" for c in supervisor.children if c.last_lines
                ]
                late = f"Not ready after {START_TIMEOUT_S:.0f} s. The logs end with:"
                raise CommandError("\n    ".join([late, *said]))
            supervisor.stopping.wait(POLL_S)

    def _watch(self, supervisor: Supervisor) -> None:
        """Report each child process that ends, and leave the others running, until the demo is
        stopped.
        """
        while not supervisor.stopping.wait(POLL_S):
            for child in supervisor.ended():
                node_id, kind = child.name.split()
                if kind == "import" and child.exit_code == 0:
                    continue
                self.stdout.write(self.style.ERROR(_exit_report(supervisor.directory, child)))
                verb = VERBS[kind]
                self.stdout.write(
                    "The others go on. Start it again, in another terminal (Ctrl-C here will stop "
                    f"it too):\n  cd {shlex.quote(str(BASE_DIR))}\n"
                    f"  {manage_command(verb, node_id=node_id)}"
                )

    def _addresses(self, layout: Layout, seconds: float | None = None) -> None:
        count = f"{layout.nodes} node{'s' if layout.nodes > 1 else ''}"
        in_time = f" after {seconds:.0f} s" if seconds is not None else ""
        lines = ["", self.style.SUCCESS(f"  {count} up{in_time}. Log in as admin, password admin.")]
        for node_id in layout.node_ids:
            site, raft = layout.site_url(node_id), layout.raft_url(node_id)
            dns = layout.dns_port(node_id)
            lines.append(f"  {node_id}   site {site}   raftnode {raft}   DNS port {dns}")
        lines.append(f"  The cluster's page: {layout.site_url('n1')}admin/raftdjango/cluster/")
        lines.append(f"  Tasks: {layout.site_url('n1')}admin/django_celery_beat/periodictask/")
        lines.append(f"  Queues: {layout.site_url('n1')}admin/raftdjango_celery/queuedtask/")
        lines.append("  Keys, services, measurements and files: see docs/examples.md")
        self.stdout.write("\n".join([*lines, ""]))

    def _logger(self, directory: Path) -> Callable[[str, str], None]:
        """Return a function that adds a line of a child's output to its log, and shows errors."""

        def log_line(name: str, line: str) -> None:
            with _log_path(directory, name).open("a", encoding="utf-8") as log:
                log.write(f"{line}\n")
            if ERROR.match(line):
                self.stdout.write(self.style.ERROR(f"{name}: {line}"))

        return log_line

    # In the background

    def _detach(self, directory: Path, layout: Layout) -> None:
        log_path = directory / "demo.log"
        with log_path.open("w") as log:
            process = subprocess.Popen(  # noqa: S603
                [sys.executable, str(BASE_DIR / "manage.py"), "demo"],
                env=child_environment(directory, layout, "n1"),
                cwd=BASE_DIR,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        for node_id in layout.node_ids:
            while not _responds(layout.site_url(node_id)):
                if process.poll() is not None or time.monotonic() >= deadline:
                    self._stop(directory)
                    text = "\n".join(log_path.read_text().splitlines()[-30:])
                    raise CommandError(f"The demo did not start. {log_path} ends with:\n{text}")
                time.sleep(POLL_S)
        self._addresses(layout)
        self.stdout.write(f"  Its logs: {log_path} and {directory}/n*/*.log")
        self.stdout.write(f"  Stop it: {manage_command('demo --stop')}")

    def _stop(self, directory: Path) -> None:
        record = ProcessList(directory)
        running = record.load()
        by_hand = started_by_hand(directory, running)
        if not running and not by_hand:
            self.stdout.write("No demo is running.")
            return
        # The supervisor stops all other processes in order, even those started by hand.
        supervisors = [process for process in running if process.name == "demo"]
        for process in supervisors:
            process.signal(signal.SIGTERM)
        if supervisors:
            wait_for_end([*running, *by_hand], STOP_TIMEOUT_S)
        for process in (p for each in (running, by_hand) for p in end(each, STOP_TIMEOUT_S)):
            self.stdout.write(self.style.WARNING(f"{process.name} does not stop: killed."))
        record.forget()
        self.stdout.write("Stopped. The data is kept; start again to go on with it.")


def _taken_ports(layout: Layout) -> list[int]:
    """Return the layout's ports that cannot be bound, usually because another program uses them."""
    taken = []
    for node_id in layout.node_ids:
        dns = layout.dns_port(node_id)
        tcp = (layout.raft_port(node_id), dns, layout.site_port(node_id))
        for port, kind in [*((port, socket.SOCK_STREAM) for port in tcp), (dns, socket.SOCK_DGRAM)]:
            with socket.socket(type=kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError as error:
                    if error.errno not in {errno.EADDRINUSE, errno.EACCES}:
                        raise
                    taken.append(port)
    return sorted(set(taken))


def _ports_error(taken: list[int], directory: Path) -> str:
    """Return an error message that names the ports in use and explains how to switch to
    free ones."""
    one = len(taken) == 1
    ports = f"port{'' if one else 's'} {', '.join(map(str, taken))} {'is' if one else 'are'}"
    lines = [f"Nothing was started: {ports} in use by another program. End it, or use other ports:"]
    if saved_layout(directory) is not None:
        lines.append("  make demo-clean             the data there is bound to its ports")
    free = (base for base in OTHER_BASE_PORTS if not _taken_ports(Layout(NODES_MAX, base)))
    base_port = next(free, OTHER_BASE_PORTS[0])
    site = Layout(base_port=base_port).site_url("n1")
    lines.append(f"  make demo PORT={base_port}        the first site is {site} then")
    return "\n".join(lines)


def _responds(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5) as response:  # noqa: S310
            return bool(response.status == 200)
    except (urllib.error.URLError, OSError):
        return False


def _log_path(directory: Path, child_name: str) -> Path:
    node_id, kind = child_name.split()
    return directory / node_id / f"{kind}.log"


def _exit_report(directory: Path, child: Child) -> str:
    code = child.exit_code or 0
    how = signal.Signals(-code).name if code < 0 else f"exit code {code}"
    lines = "\n".join(f"    {line}" for line in child.last_lines)
    output = f" {_log_path(directory, child.name)} ends with:\n{lines}" if lines else ""
    return f"{child.name} ended ({how}).{output}"
