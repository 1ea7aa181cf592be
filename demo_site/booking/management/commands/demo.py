"""`manage.py demo` runs a complete cluster on this machine so that you can try out raftdjango.

Each node consists of three processes: a raftnode, a web server and a Celery worker. A node's data
and log files are stored in `.demo/<node>/`.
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
from functools import partial
from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from demo_site.booking.progress import show_activity
from demo_site.layout import (
    ARCHIVE_NAME,
    BASE_DIR,
    Layout,
    demo_directory,
    kill_command,
    manage_command,
    save_layout,
    saved_layout,
)
from demo_site.processes import ProcessList, find_manually_started, terminate, wait_for_exit
from demo_site.supervisor import Child, Supervisor, child_environment
from raftdjango.formats.data_dir.layout import SET_ASIDE_DIR
from raftdjango.formats.data_dir.lock import exited_after_removal

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from pathlib import Path

NODES_MAX = 9
START_TIMEOUT_S = 300.0
STOP_TIMEOUT_S = 40.0
POLL_INTERVAL_S = 0.2
STOPPED_MESSAGE = "Stopped. Your data will still be available the next time you start the demo."
OTHER_BASE_PORTS = (17000, 27000, 37000, 47000)
COMMANDS_BY_KIND = {
    "node": "raftnode",
    "site": "serve",
    "worker": "work",
    "import": "import_cities",
}
ERROR_LINE = re.compile(r"([\d:.,TZ-]+ )*(ERROR|CRITICAL) ")
"""Matches a log line with the level ERROR or CRITICAL, which may start with a timestamp."""


class Command(BaseCommand):
    """Starts or stops the demo cluster. `demo_site.supervisor` manages the processes."""

    help = "Runs a demo cluster and its websites on this machine. Press Ctrl-C to stop it."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--nodes",
            type=int,
            help="Number of nodes to run. Defaults to the number used previously, or 3.",
        )
        parser.add_argument(
            "--base-port",
            type=int,
            metavar="P",
            help="Base port number. Raftnode ports start at P+1, DNS ports at P+501 and website "
            "ports at P+1001. Defaults to the base port used previously, or 7000.",
        )
        parser.add_argument(
            "--detach",
            action="store_true",
            help="Run the demo in the background and return as soon as the websites respond.",
        )
        parser.add_argument("--stop", action="store_true", help="Stop a running demo.")

    def handle(
        self, *, nodes: int | None, base_port: int | None, detach: bool, stop: bool, **options: Any
    ) -> None:
        directory = demo_directory()
        if stop:
            self._stop(directory)
            return
        layout = self._resolve_layout(directory, nodes, base_port)
        self._check_not_running(directory)
        if ports := _ports_in_use(layout):
            raise CommandError(_describe_ports_in_use(ports, directory))
        save_layout(directory, layout)
        for name in (ARCHIVE_NAME, *layout.node_ids):
            (directory / name).mkdir(parents=True, exist_ok=True)
        if detach:
            self._detach(directory, layout)
        else:
            self._run(directory, layout)

    # Checks before startup

    def _resolve_layout(self, directory: Path, nodes: int | None, base_port: int | None) -> Layout:
        saved = saved_layout(directory)
        defaults = saved or Layout()
        layout = Layout(
            nodes=defaults.nodes if nodes is None else nodes,
            base_port=defaults.base_port if base_port is None else base_port,
        )
        if not 1 <= layout.nodes <= NODES_MAX:
            raise CommandError(f"--nodes must be between 1 and {NODES_MAX}.", returncode=2)
        if not 1024 <= layout.base_port <= 65535 - 1000 - NODES_MAX:
            raise CommandError("--base-port must be between 1024 and 64526.", returncode=2)
        if saved and saved != layout:
            # The layout cannot change because the nodes and their addresses were recorded in the
            # Raft log when the cluster was bootstrapped.
            raise CommandError(
                f"The data in {directory} was created for {saved.nodes} node(s) starting at port "
                f"{saved.base_port + 1}, and their addresses are recorded in the Raft log. To keep "
                "the data, start the demo without PORT, --base-port or --nodes. To delete the "
                "data, run: make demo-clean",
                returncode=2,
            )
        return layout

    def _check_not_running(self, directory: Path) -> None:
        running = ProcessList(directory).load()
        running += find_manually_started(directory, running)
        if running:
            names = ", ".join(f"{process.name} ({process.pid})" for process in running)
            raise CommandError(
                f"A demo is already running in {directory}: {names}. Stop it first with "
                f"`make demo-stop` or `{manage_command('demo --stop')}`."
            )

    # Running in the foreground

    def _run(self, directory: Path, layout: Layout) -> None:
        supervisor = Supervisor(directory, layout, self._make_line_logger(directory))
        supervisor.handle_signals()
        try:
            self._start(supervisor)
            self._monitor(supervisor)
        finally:
            self.stdout.write("\nStopping the demo. Press Ctrl-C again to stop it immediately.")
            killed = supervisor.stop()
            if killed:
                message = f"The following processes had to be killed: {', '.join(killed)}."
                self.stdout.write(self.style.WARNING(message))
            self.stdout.write(STOPPED_MESSAGE)

    def _start(self, supervisor: Supervisor) -> None:
        layout = supervisor.layout
        started_at = time.monotonic()
        self.stdout.write(f"Starting the demo. Logs are written to {supervisor.directory}/n*/*.log")
        with self._step("[1/3] Starting the raftnodes and electing leaders"):
            members = self._start_raftnodes(supervisor)
        with self._step("[2/3] Creating the tables and the sample data"):
            prepare = supervisor.start(members[0], "setup", "prepare_demo")
            self._wait_until(supervisor, lambda: prepare.exit_code == 0)
            prepare.is_exit_reported = True
        with self._step("[3/3] Starting the websites"):
            for node_id in layout.node_ids:
                supervisor.start(node_id, "site", "serve")
            for node_id in layout.node_ids:
                self._wait_until(supervisor, partial(_url_responds, layout.site_url(node_id)))
        if supervisor.stopping.is_set():
            return
        self._print_addresses(supervisor.directory, layout, time.monotonic() - started_at)
        self.stdout.write(
            "  Importing the remaining cities in the background. Press Ctrl-C to stop the demo.\n"
        )
        supervisor.start(members[0], "import", "import_cities")
        for node_id in members:
            supervisor.start(node_id, "worker", "work")

    def _start_raftnodes(self, supervisor: Supervisor) -> list[str]:
        """Start the members' raftnodes, wait until they are ready, and return their ids."""
        directory = supervisor.directory
        layout = supervisor.layout

        def is_ready_or_removed(node_id: str) -> bool:
            # A node that was down during its removal only finds out now.
            ready_url = f"{layout.raft_url(node_id)}/raft/v1/health/ready"
            return _is_removed(directory, node_id) or _url_responds(ready_url)

        for node_id in _members(directory, layout):
            # A removed node rejoins only on request. The option has no effect on a member.
            was_emptied = any(_data_dir(directory, node_id).glob(SET_ASIDE_DIR.format("*")))
            supervisor.start(node_id, "node", "raftnode", *(["--join"] if was_emptied else []))
        for node_id in layout.node_ids:
            self._wait_until(supervisor, partial(is_ready_or_removed, node_id))
        if members := _members(directory, layout):
            return members
        raise CommandError("All of the demo's nodes were removed. To start over: make demo-clean")

    def _step(self, label: str) -> AbstractContextManager[None]:
        return show_activity(self.stdout, f"  {label}")

    def _wait_until(self, supervisor: Supervisor, condition: Callable[[], bool]) -> None:
        """Wait until `condition()` returns True or the demo is asked to stop.

        Raise `CommandError` if a child process fails or the wait times out.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while not supervisor.stopping.is_set() and not condition():
            for child in supervisor.collect_exited():
                if child.exit_code and not _is_removed_raftnode(supervisor.directory, child):
                    raise CommandError(_describe_exit(supervisor.directory, child))
            if time.monotonic() >= deadline:
                raise CommandError(_describe_timeout(supervisor.children))
            supervisor.stopping.wait(POLL_INTERVAL_S)

    def _monitor(self, supervisor: Supervisor) -> None:
        """Monitor the child processes until the demo is stopped, and report any that exit.

        The remaining processes keep running, so the user can see how the cluster handles a failure.
        """
        while not supervisor.stopping.wait(POLL_INTERVAL_S):
            for child in supervisor.collect_exited():
                node_id, kind = child.name.split()
                if kind == "import" and child.exit_code == 0:
                    continue
                if _is_removed_raftnode(supervisor.directory, child):
                    self.stdout.write(_describe_removal(node_id))
                    continue
                self.stdout.write(self.style.ERROR(_describe_exit(supervisor.directory, child)))
                restart_command = manage_command(COMMANDS_BY_KIND[kind], node_id=node_id)
                self.stdout.write(
                    "The other processes are still running. To restart this process, run the "
                    "following commands in another terminal. Pressing Ctrl-C here will also stop "
                    "the restarted process.\n"
                    f"  cd {shlex.quote(str(BASE_DIR))}\n"
                    f"  {restart_command}"
                )

    def _print_addresses(
        self, directory: Path, layout: Layout, seconds: float | None = None
    ) -> None:
        members = _members(directory, layout)
        nodes = "1 node" if len(members) == 1 else f"{len(members)} nodes"
        if seconds is None:
            summary = f"Started {nodes}."
        else:
            summary = f"Started {nodes} in {seconds:.0f} seconds."
        admin_url = f"{layout.site_url(members[0])}admin/"
        lines = [
            "",
            self.style.SUCCESS(f"  {summary} Open the booking site on any machine:"),
            "",
            *(f"    {node_id}  {layout.site_url(node_id)}" for node_id in members),
            "",
            "  Log in as admin with the password admin, and book a seat.",
            "  Then kill a machine from another terminal, and watch the top of the page:",
            "",
            f"    {kill_command(directory, members[-1])}",
            "",
            f"  Cluster status: {admin_url}raftdjango/cluster/",
            f"  History, undo:  {admin_url}raftdjango/history/",
            f"  Periodic tasks: {admin_url}django_celery_beat/periodictask/",
            f"  Task queues:    {admin_url}raftdjango_celery/queuedtask/",
            "  See demo_site/README.md for the key-value, DNS, measurement and file APIs.",
            f"  The DNS ports start at {layout.dns_port('n1')}.",
            "",
        ]
        lines += [_describe_removal(node) for node in layout.node_ids if node not in members]
        self.stdout.write("\n".join(lines))

    def _make_line_logger(self, directory: Path) -> Callable[[str, str], None]:
        """Return a callback that logs a child's output and echoes error lines to the terminal."""

        def log_line(name: str, line: str) -> None:
            with _log_path(directory, name).open("a", encoding="utf-8") as log:
                log.write(f"{line}\n")
            if ERROR_LINE.match(line):
                self.stdout.write(self.style.ERROR(f"{name}: {line}"))

        return log_line

    # Running in the background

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
        with self._step("Starting the demo in the background"):
            is_ready = _wait_for_websites(layout, process)
        if not is_ready:
            self._stop(directory)
            text = "\n".join(log_path.read_text().splitlines()[-30:])
            raise CommandError(
                f"The demo failed to start. The last lines of {log_path} are:\n{text}"
            )
        self._print_addresses(directory, layout)
        restart_command = manage_command("raftnode", node_id=_members(directory, layout)[-1])
        self.stdout.write(f"  Logs: {log_path} and {directory}/n*/*.log")
        self.stdout.write(f"  To restart the killed machine, run: {restart_command}")
        self.stdout.write(f"  To stop the demo, run: {manage_command('demo --stop')}")

    def _stop(self, directory: Path) -> None:
        process_list = ProcessList(directory)
        running = process_list.load()
        manually_started = find_manually_started(directory, running)
        if not running and not manually_started:
            self.stdout.write("No demo is running.")
            return
        # The supervisor stops all other processes in the correct order, including any that were
        # started manually.
        supervisors = [process for process in running if process.name == "demo"]
        for process in supervisors:
            process.signal(signal.SIGTERM)
        if supervisors:
            wait_for_exit([*running, *manually_started], STOP_TIMEOUT_S)
        for processes in (running, manually_started):
            for process in terminate(processes, STOP_TIMEOUT_S):
                message = f"Process '{process.name}' did not stop in time and was killed."
                self.stdout.write(self.style.WARNING(message))
        process_list.delete()
        self.stdout.write(STOPPED_MESSAGE)


def _data_dir(directory: Path, node_id: str) -> Path:
    return directory / node_id / "raft"


def _is_removed(directory: Path, node_id: str) -> bool:
    return exited_after_removal(_data_dir(directory, node_id))


def _members(directory: Path, layout: Layout) -> list[str]:
    """Return the nodes that are not known to have been removed from the cluster."""
    return [node_id for node_id in layout.node_ids if not _is_removed(directory, node_id)]


def _is_removed_raftnode(directory: Path, child: Child) -> bool:
    node_id, kind = child.name.split()
    return kind == "node" and _is_removed(directory, node_id)


def _describe_removal(node_id: str) -> str:
    return (
        f"  {node_id} was removed from the cluster. To add it again, stop the demo, run the "
        "following command, and start the demo:\n\n"
        f"    {manage_command('raftctl set-aside --all --yes', node_id=node_id)}\n"
    )


def _wait_for_websites(layout: Layout, demo_process: subprocess.Popen[bytes]) -> bool:
    """Wait until all websites respond. Return False if the demo exits or the wait times out."""
    deadline = time.monotonic() + START_TIMEOUT_S
    for node_id in layout.node_ids:
        while not _url_responds(layout.site_url(node_id)):
            if demo_process.poll() is not None or time.monotonic() >= deadline:
                return False
            time.sleep(POLL_INTERVAL_S)
    return True


def _ports_in_use(layout: Layout) -> list[int]:
    """Return the layout's ports that cannot be bound, usually because another program uses them."""
    ports = []
    for node_id in layout.node_ids:
        endpoints = [
            (layout.raft_port(node_id), socket.SOCK_STREAM),
            (layout.dns_port(node_id), socket.SOCK_STREAM),
            (layout.site_port(node_id), socket.SOCK_STREAM),
            (layout.dns_port(node_id), socket.SOCK_DGRAM),
        ]
        for port, kind in endpoints:
            with socket.socket(type=kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError as error:
                    if error.errno not in {errno.EADDRINUSE, errno.EACCES}:
                        raise
                    ports.append(port)
    return sorted(set(ports))


def _describe_ports_in_use(ports: list[int], directory: Path) -> str:
    """Return an error message that lists the ports in use and explains how to use other ports."""
    if len(ports) == 1:
        problem = f"The demo cannot start because port {ports[0]} is in use by another program."
    else:
        numbers = ", ".join(map(str, ports))
        problem = f"The demo cannot start because ports {numbers} are in use by another program."
    lines = [f"{problem} Stop that program, or switch to different ports:"]
    if saved_layout(directory) is not None:
        lines.append("  make demo-clean             Delete the data that is tied to these ports.")
    free_base_ports = (
        base for base in OTHER_BASE_PORTS if not _ports_in_use(Layout(NODES_MAX, base))
    )
    base_port = next(free_base_ports, OTHER_BASE_PORTS[0])
    site = Layout(base_port=base_port).site_url("n1")
    lines.append(f"  make demo PORT={base_port}        Serve the first website at {site}")
    return "\n".join(lines)


def _url_responds(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5) as response:  # noqa: S310
            return bool(response.status == 200)
    except (urllib.error.URLError, OSError):
        return False


def _log_path(directory: Path, child_name: str) -> Path:
    node_id, kind = child_name.split()
    return directory / node_id / f"{kind}.log"


def _describe_timeout(children: list[Child]) -> str:
    lines = [
        f"The demo was not ready after {START_TIMEOUT_S:.0f} seconds. The last line of each log is:"
    ]
    lines += [f"{child.name}: {child.last_lines[-1]}" for child in children if child.last_lines]
    return "\n    ".join(lines)


def _describe_exit(directory: Path, child: Child) -> str:
    code = child.exit_code or 0
    if code < 0:
        summary = f"Process '{child.name}' was terminated by {signal.Signals(-code).name}."
    else:
        summary = f"Process '{child.name}' exited with status {code}."
    output = "\n".join(f"    {line}" for line in child.last_lines)
    if not output:
        return summary
    return f"{summary} The last lines of {_log_path(directory, child.name)} are:\n{output}"
