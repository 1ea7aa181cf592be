"""`raftdjango logs`: the journals and access logs of all machines, merged by time.

The journals are read in pages, even with `--follow`. This limits the memory that a long period
needs, and leaves no `journalctl` running on a machine after the connection has ended.
"""

from __future__ import annotations

import heapq
import time
from collections import deque
from concurrent.futures import wait
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.cli.arguments import TIME_EXAMPLES, Argument, positive_int
from raftdjango.cli.command import Command
from raftdjango.hosting.deploy.remote import access_log, inspection
from raftdjango.hosting.over_ssh.session import NO_MACHINE
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.parallel import start_threads
from raftdjango.ops.text.times import local_time, parse_time
from raftdjango.ops.timelines.restore_points import now_ms

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterable, Iterator
    from concurrent.futures import Future

    from raftdjango.cli.context import Context
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.over_ssh.session import Session


DEFAULT_LINES = 100
POLL_INTERVAL_S = 1.0


class Logs(Command):
    name = "logs"
    examples = (
        "raftdjango logs",
        "raftdjango logs --follow",
        'raftdjango logs --service web --since "10 minutes ago"',
    )
    description = "Shows the logs of all machines, merged by time."
    arguments = (
        Argument("--follow", action="store_true", help="Keep showing new entries."),
        Argument("--since", metavar="TIME", help=f"Start at a time such as {TIME_EXAMPLES}."),
        Argument(
            "--lines",
            type=positive_int,
            help="Show only this many of the latest entries. Defaults to 100 without --since.",
        ),
        Argument(
            "--service",
            action="append",
            default=[],
            help="Show only this service, such as web or celery. Can be used multiple times. "
            "The name 'access' selects the access log.",
        ),
    )

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        session = context.session
        lines = options.lines
        if options.since is None:
            lines = lines or DEFAULT_LINES
            start = f"--lines={lines}"
        else:
            start = f"--since=@{parse_time(options.since, now_ms()) // 1000}"
        services = _select_services(session, options.service)
        journals = [_Journal(session, machine, services, start) for machine in session.machines()]
        entries = heapq.merge(*(journal.read() for journal in journals))
        _show(session, deque(entries, lines) if lines else entries)
        if options.follow:
            _follow(session, journals)
        if not any(journal.is_available for journal in journals):
            raise OperationAborted(NO_MACHINE)


class _Entry(NamedTuple):
    time_us: int
    node: str
    service: str
    message: str


class _Journal:
    """A position in one machine's journal or access log."""

    def __init__(self, session: Session, machine: Machine, services: list[str], start: str) -> None:
        self.is_available = True
        self._session = session
        self._machine = machine
        self._services = services
        self._options = [start]

    def read(self) -> Iterator[_Entry]:
        """Yield the entries that have not been read yet."""
        node = self._machine.node
        with self._session.tolerating_failure(node):
            while True:
                page = self._read_page()
                for entry in page:
                    self._options = [f"--after-cursor={entry['cursor']}"]
                    yield _Entry(entry["time_us"], node, entry["service"], entry["message"])
                if len(page) < inspection.PAGE_SIZE:
                    break
            # If the journal was empty, all of its future entries are new.
            self._options = [item for item in self._options if not item.startswith("--lines")]
            return
        self.is_available = False

    def _read_page(self) -> list[inspection.LogEntry]:
        if self._services == [access_log.SERVICE]:
            return self._machine.call(access_log.read, self._options)
        return self._machine.call(inspection.read_log, self._services, self._options)


def _select_services(session: Session, selected: list[str]) -> list[str]:
    if access_log.SERVICE in selected:
        _check_access_log(session, selected)
        return selected
    by_node = session.ask_all(lambda machine: machine.call(inspection.list_services))
    known = sorted({name for names in by_node.values() for name in names})
    if unknown := [name for name in selected if name not in known]:
        raise UsageError(
            f"The site has no service called {unknown[0]}. Choose from: {', '.join(known)}."
        )
    return selected or known


def _check_access_log(session: Session, selected: list[str]) -> None:
    if len(selected) > 1:
        raise UsageError(
            "The access log cannot be merged with other logs. Pass only --service access."
        )
    if not session.config.access_log:
        session.console.warn(
            "The access log is turned off. To record requests, set "
            "RAFTDJANGO['DEPLOY']['ACCESS_LOG'] to True, and deploy."
        )


def _follow(session: Session, journals: list[_Journal]) -> None:
    """Show new entries until all machines have failed."""
    reads: dict[_Journal, Future[list[_Entry]]] = {}
    while available := [journal for journal in journals if journal.is_available]:
        time.sleep(POLL_INTERVAL_S)
        idle = [journal for journal in available if journal not in reads]
        reads.update(zip(idle, start_threads(lambda item: list(item.read()), idle), strict=True))
        # A machine that has lost power stays silent for a long time, and must not delay the others.
        wait(reads.values(), POLL_INTERVAL_S)
        finished = [journal for journal, read in reads.items() if read.done()]
        _show(session, heapq.merge(*(reads.pop(journal).result() for journal in finished)))


def _show(session: Session, entries: Iterable[_Entry]) -> None:
    for entry in entries:
        timestamp = local_time(entry.time_us // 1000).isoformat(" ", "milliseconds")
        for line in entry.message.split("\n"):
            session.console.say(f"{timestamp} {entry.node} {entry.service}: {line}")
