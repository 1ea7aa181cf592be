"""Starts a raftnode for a project without `NODES`, when a request needs one and none runs.

The node (`node/on_demand.py`) gets its settings from the worker and imports nothing of the project.
So it makes no difference how the worker was configured, and no `AppConfig.ready()` runs again. It
is detached from the worker, because other workers come to use it, too.
"""

from __future__ import annotations

import json
import logging
import os
import sqlite3
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.client.in_raftnode import waits_for_itself
from raftdjango.client.interface import not_reached
from raftdjango.client.local_database import not_adopted
from raftdjango.client.lost_database import awaits_its_data, is_nearly_empty
from raftdjango.conf import (
    database_folder_problem,
    database_path,
    get_settings,
    group_of,
    raw_settings,
    replicated_aliases,
)
from raftdjango.data_dir import layout
from raftdjango.data_dir.on_demand_files import (
    POLL_S,
    FileLock,
    Report,
    claim,
    is_locked,
    read_report,
    write_report,
)
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.fileio.permissions import SAME_USER_ADVICE, current_user_name, owner_of
from raftdjango.fileio.unix import IS_UNIX

if TYPE_CHECKING:
    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.client")

ORDER_VARIABLE = "RAFTDJANGO_ON_DEMAND"
"""The environment variable that tells the node what to serve. Other users can read arguments."""
PROGRAM = (
    "import os, pkgutil; os.fork() or pkgutil.resolve_name('raftdjango.node.on_demand:main')()"
)
START_S = 120.0
"""How long a worker waits for a node that is alive, but has not started yet."""
LOG_BYTES_MAX = 1024 * 1024
"""A start empties a log that is longer."""


def starter_for(alias: str) -> Starter | None:
    """Return the starter of the project's raftnode, or None if nothing may start by itself."""
    if raw_settings().get("NODES") or not IS_UNIX or waits_for_itself():
        return None
    return Starter(get_settings(), group_of(alias)) if alias in replicated_aliases() else None


class Starter:
    """Sees to it that a raftnode serves one group. Any number of processes may do so at once."""

    def __init__(self, settings: Settings, group: str) -> None:
        self._settings = settings
        self._group = group
        self._directory = settings.data_dir
        self.log = self._directory / layout.ON_DEMAND_LOG

    def is_idle(self) -> bool:
        """Return whether it is certain that no node of this release runs or is about to."""
        try:
            is_running = is_locked(self._directory / layout.ON_DEMAND)
            return not is_running and not is_locked(self._directory / layout.CLAIM)
        except OSError:
            return False

    def start(self) -> bool:
        """Start a node unless one runs, and wait until it serves. Return whether that took a wait.

        Raise `ClusterUnavailable` with the node's own reason as soon as it has given up.
        """
        try:
            return self._start()
        except OSError as error:
            raise _not_started(f"{error}. Start one yourself: manage.py raftnode") from error

    def catch_up(self, database: Path) -> None:
        """Start a node if the database may lack writes that are in the log.

        That is so if the file was deleted, or after a power cut while a node ran.
        """
        if is_nearly_empty(database) and awaits_its_data(self._directory, database):
            if not database.exists():  # A developer deletes it to begin anew.
                logger.warning(
                    "The database file %s is gone. The raftnode makes it again, with all its rows, "
                    "from %s. To begin with nothing, delete that folder together with the files of "
                    "all replicated databases. To delete only the rows: manage.py flush",
                    database,
                    self._directory,
                )
            self.start()
        elif read_report(self._directory).phase in {"serving", "stopping"} and self.is_idle():
            # Reads go on if the start fails, and the next write reports the reason.
            with suppress(ClusterUnavailable):
                self.start()

    def _start(self) -> bool:
        deadline = time.monotonic() + START_S
        has_waited = has_seen_a_start = has_replaced = False
        while not is_locked(self._directory / layout.CLAIM):
            is_running = is_locked(self._directory / layout.ON_DEMAND)
            report = read_report(self._directory)
            if not is_running:
                if has_seen_a_start:
                    self._raise_failure(report)
                    break
                has_seen_a_start = self._spawn()
            elif report.phase != "serving":
                has_seen_a_start = has_seen_a_start or report.phase == "starting"
            elif self._group in report.groups or has_replaced:
                break
            else:  # The project has got another database since that node was started.
                has_replaced, has_seen_a_start = True, False
                if claimed := claim(self._directory):
                    claimed.release()
            if time.monotonic() > deadline:
                raise _not_started(f"It is not ready after {START_S:g} s: see {self.log}.")
            has_waited = True
            time.sleep(POLL_S)
        return has_waited

    def _raise_failure(self, report: Report) -> None:
        if report.phase == "failed":
            raise _not_started(report.failure)
        if report.phase == "starting":
            lines = self.log.read_text(errors="replace").strip().splitlines() or ["nothing"]
            raise _not_started(f"It has ended, and its log {self.log} ends with: {lines[-1]}")

    def _spawn(self) -> bool:
        """Start the process, and hand it the lock. Return False if another worker was quicker."""
        databases, python = self._checked_databases(), _python()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (running := FileLock.try_acquire(self._directory / layout.ON_DEMAND)) is None:
            return False
        try:
            write_report(running, Report("starting"))
            order = {
                "settings": asdict(self._settings),
                "databases": databases,
                "descriptor": running.descriptor,
            }
            environment = {
                **os.environ,
                "PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path),
                ORDER_VARIABLE: json.dumps(order, default=str),
            }
            with self.log.open("ab") as log:
                if log.tell() > LOG_BYTES_MAX:
                    log.truncate(0)
                # The process forks and ends, so the worker has no child to wait for later. In a
                # session of its own the node gets no Ctrl-C, and it keeps no pipe of ours open.
                subprocess.run(  # noqa: S603
                    [python, "-P", "-c", PROGRAM, self._directory],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd="/",
                    env=environment,
                    pass_fds=[running.descriptor],
                    start_new_session=True,
                    check=False,
                )
        finally:
            os.close(running.descriptor)
        return True

    def _checked_databases(self) -> dict[str, Path]:
        """Return each group's database. Refuse what can be refused before any file is made."""
        databases = {}
        for alias in replicated_aliases():
            databases[group_of(alias)] = path = database_path(alias)
            with suppress(sqlite3.Error):  # The node has more to say about an unreadable file.
                if problem := database_folder_problem(alias, path) or not_adopted(path):
                    raise _not_started(problem)
        if self._directory.exists() and self._directory.stat().st_uid != os.geteuid() == 0:
            raise _not_started(
                f"This process runs as {current_user_name()}, and would leave files in {self._directory} that "
                f"its owner {owner_of(self._directory)} cannot use. {SAME_USER_ADVICE} Or start one "
                "yourself: manage.py raftnode"
            )
        return databases


def _not_started(reason: str) -> ClusterUnavailable:
    return not_reached(f"no raftnode could be started. {reason}", has_remedy=True)


def _python() -> str:
    """Return the interpreter. Under uWSGI and mod_wsgi, `sys.executable` is the server."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for path in (Path(sys.executable or ""), Path(sys.prefix, "bin", name)):
        if path.name.lower().startswith("python") and path.is_file():
            return str(path)
    raise _not_started(
        f"This program has no {name} to run it with. Start one yourself: manage.py raftnode"
    )
