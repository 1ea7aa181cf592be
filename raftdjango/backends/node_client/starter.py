"""Starts a raftnode on demand for projects that don't set `NODES`.

The node (`node/on_demand.py`) receives its settings from the application process and imports no
project code. As a result, the node works no matter how the application process was configured, and
`AppConfig.ready()` does not run again. The node runs detached, because it is shared by all
application processes.
"""

from __future__ import annotations

import atexit
import json
import os
import sqlite3
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.in_raftnode import is_raftnode_main_thread
from raftdjango.backends.node_client.interface import unavailable_error
from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.backends.node_client.lost_database import has_lost_data, is_nearly_empty
from raftdjango.conf import (
    configured_path,
    database_directory_problem,
    get_settings,
    group_of,
    raw_settings,
    replicated_aliases,
)
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir import layout, on_demand_users
from raftdjango.formats.data_dir.boot_marker import must_reapply_log
from raftdjango.formats.data_dir.on_demand_files import (
    POLL_INTERVAL_S,
    FileLock,
    OnDemandReport,
    claim,
    is_locked,
    read_report,
    write_report,
)
from raftdjango.utils.advice import HERE, command
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.permissions import current_user_name, owner_of
from raftdjango.utils.files.unix import IS_UNIX

if TYPE_CHECKING:
    from raftdjango.conf import Settings

CONFIG_VARIABLE = "RAFTDJANGO_ON_DEMAND"
"""The environment variable that passes the configuration to the node.

Command-line arguments are not used for this because other users can read them.
"""
LAUNCH_SCRIPT = (
    "import os, pkgutil; os.fork() or pkgutil.resolve_name('raftdjango.node.on_demand:main')()"
)
START_TIMEOUT_S = 120.0
"""Maximum time to wait for a new raftnode process to become ready."""
LOG_BYTES_MAX = 1024 * 1024
"""The log file is truncated at startup if it is larger than this."""

_is_exiting = False


def starter_for(alias: str) -> Starter | None:
    """Return a `Starter` for the database, or None if raftnodes must not be started on demand."""
    if raw_settings().get("NODES") or not IS_UNIX or is_raftnode_main_thread():
        return None
    return Starter(get_settings(), group_of(alias)) if alias in replicated_aliases() else None


@atexit.register
def _leave_raftnode() -> None:
    """Make the database files safe to copy or replace, unless another process is using them."""
    global _is_exiting
    _is_exiting = True
    # Don't close the database connections. A later exit handler may still commit, and a forked
    # child may share a connection to a database server with its parent.
    with suppress(OSError, KeyboardInterrupt):
        on_demand_users.leave()


class Starter:
    """Ensures that a raftnode is serving a group. Safe for concurrent use by several processes."""

    def __init__(self, settings: Settings, group: str) -> None:
        self._settings = settings
        self._group = group
        self._directory = settings.data_dir
        self.log = self._directory / layout.ON_DEMAND_LOG

    def register(self) -> None:
        """Keep the node from stopping when the other processes that use it exit."""
        if not _is_exiting:  # The watchdog thread may connect while the process waits to exit.
            on_demand_users.register(self._directory)

    def is_idle(self) -> bool:
        """Return True only if no raftnode of this release is running or starting."""
        try:
            is_running = is_locked(self._directory / layout.ON_DEMAND)
            return not is_running and not is_locked(self._directory / layout.CLAIM)
        except OSError:
            return False

    def is_claimed(self) -> bool:
        """Return whether an operator has started a raftnode, which may have other members."""
        try:
            return is_locked(self._directory / layout.CLAIM)
        except OSError:
            return False

    def start(self) -> bool:
        """Start a node if none is running, and wait until it is ready.

        Return whether it was necessary to wait. If the node fails to start, immediately raise
        `ClusterUnavailable` with the reason that the node reported.
        """
        try:
            return self._start()
        except OSError as error:
            raise _start_error(
                f"An operating system error occurred: {error}. Run "
                f"'{command('start', node=HERE)}' to start the raftnode manually."
            ) from error

    def catch_up(self, database: Path) -> None:
        """Start a node if the database may be missing writes that are in the log.

        This can happen if power was lost while a node was running. If the file was deleted, the
        node refuses to start, and this method raises `ClusterUnavailable` with the node's advice.
        """
        if is_nearly_empty(database) and has_lost_data(self._directory, database):
            self.start()
        elif self._was_interrupted():
            # If the node fails to start, reads still work, and the next write reports the error.
            with suppress(ClusterUnavailable):
                self.start()

    def _was_interrupted(self) -> bool:
        """Return whether the last node did not stop cleanly, and no node has caught up since."""
        phase = read_report(self._directory).phase
        if phase in {"serving", "stopping"} and self.is_idle():
            return True
        return phase != "failed" and must_reapply_log(self._settings.group_dir(self._group))

    def _start(self) -> bool:
        deadline = time.monotonic() + START_TIMEOUT_S
        has_waited = False
        has_seen_start = False
        has_restarted_node = False
        while not is_locked(self._directory / layout.CLAIM):
            on_demand_users.register(self._directory)
            is_running = is_locked(self._directory / layout.ON_DEMAND)
            report = read_report(self._directory)
            if not is_running:
                if has_seen_start:
                    self._raise_if_failed(report)
                    break
                has_seen_start = self._spawn()
            elif report.phase != "serving":
                has_seen_start = has_seen_start or report.phase == "starting"
            elif self._group in report.groups or has_restarted_node:
                break
            else:
                # A database was added to the project after the running node was started.
                has_restarted_node = True
                has_seen_start = False
                self._stop_running_node()
            if time.monotonic() > deadline:
                raise _start_error(
                    f"The raftnode was not ready after {START_TIMEOUT_S:g} s. "
                    f"See {self.log} for details."
                )
            has_waited = True
            time.sleep(POLL_INTERVAL_S)
        return has_waited

    def _stop_running_node(self) -> None:
        """Briefly claim the data directory, which causes an on-demand node to exit."""
        if claim_lock := claim(self._directory):
            claim_lock.release()

    def _raise_if_failed(self, report: OnDemandReport) -> None:
        if report.phase == "failed":
            raise _start_error(report.failure)
        if report.phase == "starting":
            lines = self.log.read_text(errors="replace").strip().splitlines() or ["(empty)"]
            raise _start_error(
                f"The raftnode exited during startup. The last line of {self.log} is: {lines[-1]}"
            )

    def _spawn(self) -> bool:
        """Start the raftnode process and hand the file lock over to it.

        Return False if another application process acquired the lock first.
        """
        databases = self._checked_databases()
        python = _find_python()
        durable.make_directory(self._directory, parents=True)
        unsynced.touch(self._directory / layout.ON_DEMAND_USERS)
        on_demand_users.register(self._directory)
        lock = FileLock.try_acquire(self._directory / layout.ON_DEMAND)
        if lock is None:
            return False
        try:
            write_report(lock, OnDemandReport("starting"))
            config = {
                "settings": asdict(self._settings),
                "databases": databases,
                "descriptor": lock.descriptor,
            }
            environment = {
                **os.environ,
                "PYTHONPATH": os.pathsep.join(str(Path(entry).absolute()) for entry in sys.path),
                CONFIG_VARIABLE: json.dumps(config, default=str),
            }
            with unsynced.open_file(self.log, "ab") as log:
                if log.tell() > LOG_BYTES_MAX:
                    log.truncate(0)
                # The child forks and exits, so there is no process to reap later. The new session
                # shields the node from Ctrl-C. The standard streams are redirected so that the
                # node doesn't keep this process's pipes open.
                subprocess.run(  # noqa: S603
                    [python, "-P", "-c", LAUNCH_SCRIPT, self._directory],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd="/",
                    env=environment,
                    pass_fds=[lock.descriptor],
                    start_new_session=True,
                    check=False,
                )
        finally:
            os.close(lock.descriptor)
        return True

    def _checked_databases(self) -> dict[str, Path]:
        """Validate the configuration and return each group's database path. Create no files."""
        databases = {}
        for alias in replicated_aliases():
            path = configured_path(alias)
            databases[group_of(alias)] = path
            # Ignore unreadable files here. The node will report a more detailed error.
            with suppress(sqlite3.Error):
                problem = database_directory_problem(alias, path) or adoption_instructions(path)
                if problem:
                    raise _start_error(problem)
        is_root = os.geteuid() == 0
        if self._directory.exists() and self._directory.stat().st_uid != 0 and is_root:
            raise _start_error(
                f"This process runs as {current_user_name()}, so it would create files in "
                f"{self._directory} that the directory's owner, {owner_of(self._directory)}, "
                "cannot use. Run this process as that user, or start the raftnode manually with "
                f"'{command('start', node=HERE)}'."
            )
        return databases


def _start_error(reason: str) -> ClusterUnavailable:
    return unavailable_error(f"The raftnode could not be started. {reason}", has_remedy=True)


def _find_python() -> str:
    """Return the path of the Python interpreter.

    Under uWSGI and mod_wsgi, `sys.executable` is the web server rather than the interpreter.
    """
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for path in (Path(sys.executable or ""), Path(sys.prefix, "bin", name)):
        if path.name.lower().startswith("python") and path.is_file():
            return str(path)
    raise _start_error(
        f"The {name} executable was not found. Run '{command('start', node=HERE)}' to start the "
        "raftnode manually."
    )
