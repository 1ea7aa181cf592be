"""Stop the web servers and workers of all containers while a restore replaces the data.

The restore writes a request to the main database, and every container answers there when it has
stopped what the request asks for. The request is a lease, so the site resumes if the restore dies.

Replacing the main database removes the request, possibly before the other databases have been
replaced. A container that has stopped its web server therefore resumes only when the databases
themselves show that the restore has changed either all of them or none (see `restore/outcome.py`).

A cutover uses the same request to let the running tasks finish before it retires their code. It
cannot insist on every answer, because a node may be down for good. Each container therefore has a
lease too, which begins with the request, and which the container renews while its tasks run. When
that lease ends, the cluster has already taken the container's tasks and locks away from it.
"""

from __future__ import annotations

import json
import secrets
import socket
import sqlite3
import threading
import time
from contextlib import suppress
from enum import IntEnum
from typing import TYPE_CHECKING, NotRequired, TypedDict

from django.db import Error, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import get_settings, main_alias
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir import layout
from raftdjango.hosting.container import records
from raftdjango.hosting.container.records import ANSWER, BUSY, REQUEST
from raftdjango.node.status.summary import join_names
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import outcome
from raftdjango.ops.restore.outcome import Outcome
from raftdjango.transaction import atomic_retry
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from collections.abc import Collection

LEASE_MS = 1000 * outcome.START_TIMEOUT_S
RENEW_INTERVAL_S = 5.0
POLL_INTERVAL_S = 0.2
ANSWER_TIMEOUT_S = 30.0


class Level(IntEnum):
    """Which of the site's services run, in addition to the raftnode."""

    NOTHING = 0
    WEB = 1
    ALL = 2


class Request(TypedDict):
    id: str
    level: int
    renewed_ms: int
    versions: dict[str, int]
    """The schema version of each database that is about to be replaced."""
    is_for_cutover: NotRequired[bool]


def _now_ms() -> int:
    return replication_of(connections[main_alias()]).client.cluster_time_ms()


def _is_valid(request: Request) -> bool:
    # Restored data may contain a request from another cluster, whose clock was ahead.
    return abs(_now_ms() - request["renewed_ms"]) < LEASE_MS


def current_request() -> Request | None:
    """Return the request that is in force, as far as this machine knows."""
    request: Request | None = records.read(REQUEST).get("")
    return request if request and _is_valid(request) else None


class Requester:
    """The restore's side of a pause. Call `end()` whatever happens."""

    def __init__(
        self, nodes: Collection[str], stop_timeout_s: float, *, is_for_cutover: bool = False
    ) -> None:
        self._nodes = nodes
        self._is_for_cutover = is_for_cutover
        self._stop_timeout_s = stop_timeout_s
        self._request: Request | None = None
        self._may_have_committed = False
        self._has_ended = threading.Event()
        self._renewing = threading.Lock()

    def stop_workers(self) -> None:
        """Return when no container runs a worker or a job."""
        records.create_table()
        self._request = atomic_retry(using=main_alias())(self._create_request)()
        threading.Thread(target=self._keep_renewing, name="pause", daemon=True).start()
        if self._is_for_cutover:
            self._wait_for_leases(self._request["renewed_ms"])
        else:
            self._wait_for(Level.WEB)

    def stop_web_servers(self, versions: dict[str, int]) -> None:
        """Return when no container runs anything but its raftnode."""
        self._renew(versions)
        self._wait_for(Level.NOTHING)
        self._renew()  # If the lease has lapsed, a container may have resumed since its answer.
        self._may_have_committed = True

    def end(self, *, has_succeeded: bool) -> None:
        """Let the containers resume. After a failure, a commit may be on its way, so they wait."""
        self._has_ended.set()
        if self._request and (has_succeeded or not self._may_have_committed):
            # The lease expires anyway, and the restored database may not have the table.
            with self._renewing, suppress(Error):
                records.replace(REQUEST, self._request, None)

    def _create_request(self) -> Request:
        records.delete(ANSWER)  # This comes first, because it acquires the write lock.
        records.delete(BUSY)
        if current_request():
            raise OperationAborted(
                "Nothing was changed, because another restore or a migration is running. If it "
                f"has been interrupted, run this command again in {LEASE_MS // 1000} seconds."
            )
        request = Request(
            id=secrets.token_hex(8),
            level=Level.WEB,
            renewed_ms=_now_ms(),
            versions={},
            is_for_cutover=self._is_for_cutover,
        )
        records.write(REQUEST, request)
        return request

    def _keep_renewing(self) -> None:
        while not self._has_ended.wait(RENEW_INTERVAL_S):
            with suppress(Error, OperationAborted):  # The main thread notices a lapse itself.
                self._renew()
        connections.close_all()

    def _renew(self, versions: dict[str, int] | None = None) -> None:
        with self._renewing:
            old = self._request
            assert old is not None
            new: Request = {**old, "renewed_ms": _now_ms()}
            if versions is not None:
                new.update({"level": Level.NOTHING, "versions": versions})
            if not (_is_valid(old) and records.replace(REQUEST, old, new) and _is_valid(old)):
                raise OperationAborted(
                    "Nothing was changed, because the restore was delayed for so long that the "
                    "site has resumed. Run the command again."
                )
            self._request = new

    def _wait_for(self, level: Level) -> None:
        started_at = time.monotonic()
        while True:
            time.sleep(POLL_INTERVAL_S)
            answers = [(key.partition(":")[0], item) for key, item in records.read(ANSWER).items()]
            silent = sorted(set(self._nodes) - {node for node, _ in answers})
            busy = sorted({node for node, running in answers if running > level})
            if not silent and not busy:
                return
            self._check_timeouts(time.monotonic() - started_at, silent, busy)

    def _wait_for_leases(self, started_ms: int) -> None:
        """Return when each container has stopped its workers, or its lease has ended."""
        started_at = time.monotonic()
        while True:
            time.sleep(POLL_INTERVAL_S)
            request = self._request
            assert request is not None
            if not _is_valid(request):
                raise ClusterUnavailable(
                    "Nothing was migrated, because writes were blocked for so long that the other "
                    "containers have resumed their workers. The migration will be tried again."
                )
            # Only a renewal of the request shows that the containers could have written too.
            busy = self._find_lease_holders(started_ms, request["renewed_ms"])
            if not busy:
                return
            self._check_timeouts(time.monotonic() - started_at - ANSWER_TIMEOUT_S, [], busy)

    def _find_lease_holders(self, started_ms: int, now_ms: int) -> list[str]:
        """Return the nodes on which a task may still be running."""
        answers = records.read(ANSWER)
        renewals = records.read(BUSY)
        silent = set(self._nodes) - {name.partition(":")[0] for name in answers}
        holders = silent if now_ms - started_ms < LEASE_MS else set()
        for name, running in answers.items():
            # Without a renewal, an answer holds until the container changes it.
            if running > Level.WEB and now_ms - renewals.get(name, now_ms) < LEASE_MS:
                holders.add(name.partition(":")[0])
        return sorted(holders)

    def _check_timeouts(self, waited_s: float, silent: list[str], busy: list[str]) -> None:
        if silent and waited_s > ANSWER_TIMEOUT_S:
            options = " ".join(f"--skip {node}" for node in silent)
            raise OperationAborted(
                f"Nothing was changed, because no container has answered on {join_names(silent)}, "
                "where workers may still be running. Start the container, and run the command "
                f"again. If it is stopped until the restore has finished, add: {options}"
            )
        if waited_s > self._stop_timeout_s + ANSWER_TIMEOUT_S:
            raise OperationAborted(
                f"Nothing was changed, because the site has not stopped on {join_names(busy)}. "
                "Check the container's log, and run the command again."
            )


class Follower:
    """A container's side of a pause."""

    def __init__(self) -> None:
        settings = get_settings()
        self._name = f"{settings.node_id}:{socket.gethostname()}"
        self._renewed_ms = 0
        self._answer: tuple[str, Level] | None = None
        self._file = settings.data_dir / layout.RESTORING
        self._attempts: dict[str, dict[str, int]] = {}
        """The versions of each restore whose outcome is not known to be safe, oldest first."""
        with suppress(FileNotFoundError):
            self._attempts = json.loads(self._file.read_bytes())
        self._finished: set[str] = set()

    @property
    def is_undecided(self) -> bool:
        """Whether the site may be partly restored."""
        return bool(self._attempts)

    def find_request(self) -> Request | None:
        request = current_request()
        # The data that undoes a restore contains the request of that restore.
        return None if request is None or request["id"] in self._finished else request

    def answer(self, request: Request, running: Level) -> None:
        """Tell the restore what is still running."""
        if request["versions"] and request["id"] not in self._attempts:
            self._save({**self._attempts, request["id"]: request["versions"]})
        # A restore takes `NOTHING` as a promise to wait for the outcome, which needs the versions.
        answer = request["id"], max(running, Level(request["level"]))
        if answer != self._answer:
            records.write(ANSWER + self._name, answer[1])
            self._answer = answer
        is_busy = running is Level.ALL and request.get("is_for_cutover")
        if is_busy and self._renewed_ms != request["renewed_ms"]:
            records.write(BUSY + self._name, request["renewed_ms"])
            self._renewed_ms = request["renewed_ms"]

    def answer_cutover(self, running: Level) -> None:
        """Answer only a cutover, because a restore needs more than one answer."""
        # If this fails, the lease ends, and the cutover proceeds as if the container had died.
        with suppress(Error, sqlite3.Error, UnicodeDecodeError):
            request = self.find_request()
            if request and request.get("is_for_cutover"):
                self.answer(request, running)

    def find_outcome(self) -> Outcome:
        """Return what has become of the data, once no request is in force."""
        result = Outcome.UNCHANGED
        # A restore that has changed nothing leaves the site as the previous attempt left it.
        for versions in reversed(self._attempts.values()):
            timeout_s = get_settings().commit_timeout_s
            result = outcome.wait_for_outcome(versions, wait_s=0, timeout_s=timeout_s)
            if result is not Outcome.UNCHANGED:
                break
        if result is Outcome.RESTORED:
            self._finished.update(self._attempts)
        if result is not Outcome.INCOMPLETE:
            self._save({})
        return result

    def _save(self, attempts: dict[str, dict[str, int]]) -> None:
        if attempts:
            durable.write_atomically(self._file, json.dumps(attempts))
        else:
            durable.remove(self._file)
        self._attempts = attempts
