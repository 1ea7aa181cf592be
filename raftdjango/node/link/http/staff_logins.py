"""Checks staff logins in one child process at a time, and briefly remembers the failures.

A success is never remembered, because the raftnode cannot tell when the project changes the user's
password or deactivates the user.
"""

from __future__ import annotations

import hmac
import json
import logging
import os
import secrets
import signal
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.link.http.login_process import TIMEOUT_S, Outcome

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.link.http.login_process import Login, LoginCommand

logger = logging.getLogger("raftdjango.api")

FAILED_S = 30
"""How long a failure is remembered, so that a misconfigured client costs little."""
PENDING_MAX = 4
"""How many logins may be running or waiting for their turn."""


class _Result(NamedTuple):
    outcome: Outcome | None
    expires_at: float


class LoginsBusy(Exception):
    """Too many other logins are being checked."""


class StaffLogins:
    """A thread-safe checker of passwords. Without a command, it rejects every login."""

    def __init__(
        self, command: LoginCommand | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._command = command
        self._now = now
        self._key = secrets.token_bytes(32)
        self._results: dict[bytes, _Result] = {}
        """The recent failures, by a keyed digest of the address, the username and the password."""
        self._pending = threading.Semaphore(PENDING_MAX)
        self._turn = threading.Lock()
        self._child: subprocess.Popen[bytes] | None = None
        self._is_stopped = False

    def check(self, login: Login) -> Outcome | None:
        """Return the outcome, or None if the child process failed. Raise `LoginsBusy` if busy."""
        if self._command is None:
            return Outcome.REJECTED
        identity = json.dumps([login.meta["REMOTE_ADDR"], login.username, login.password])
        digest = hmac.digest(self._key, identity.encode(), "sha256")
        return (self._recall(digest) or self._check_in_turn(login, digest)).outcome

    def stop(self) -> None:
        """Abort all checks, because the process cannot exit while a thread waits for a child."""
        self._is_stopped = True
        if child := self._child:
            _kill(child)

    def _recall(self, digest: bytes) -> _Result | None:
        result = self._results.get(digest)
        return result if result and self._now() < result.expires_at else None

    def _check_in_turn(self, login: Login, digest: bytes) -> _Result:
        if not self._pending.acquire(blocking=False):
            raise LoginsBusy
        try:
            if not self._turn.acquire(timeout=TIMEOUT_S):
                raise LoginsBusy
            try:
                # The previous turn may have checked the same login.
                return self._recall(digest) or self._remember(digest, self._ask(login))
            finally:
                self._turn.release()
        finally:
            self._pending.release()

    def _remember(self, digest: bytes, outcome: Outcome | None) -> _Result:
        now = self._now()
        result = _Result(outcome, now + FAILED_S)
        if outcome is not Outcome.STAFF:
            recent = {key: item for key, item in self._results.items() if now < item.expires_at}
            self._results = recent | {digest: result}
        return result

    def _ask(self, login: Login) -> Outcome | None:
        assert self._command is not None
        try:
            status = self._run(self._command, login)
        except (OSError, subprocess.TimeoutExpired) as error:
            logger.warning("A login could not be checked: %s", error)
            return None
        if status in set(Outcome):
            return Outcome(status)
        logger.warning(
            "A login could not be checked, because '%s' exited with status %s.",
            " ".join(self._command.arguments),
            status,
        )
        return None

    def _run(self, command: LoginCommand, login: Login) -> int:
        if self._is_stopped:
            raise InterruptedError("The raftnode is stopping.")
        with subprocess.Popen(  # noqa: S603
            command.arguments,
            env=command.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        ) as child:
            self._child = child
            try:
                # The child must not inherit the raftnode's protection from the OOM killer.
                with suppress(OSError):
                    Path(f"/proc/{child.pid}/oom_score_adj").write_text("1000")
                if not self._is_stopped:
                    child.communicate(json.dumps(asdict(login)).encode(), TIMEOUT_S)
            finally:
                self._child = None
                _kill(child)
        return child.returncode


def _kill(child: subprocess.Popen[bytes]) -> None:
    """Kill the child, and any processes that the project has started in it."""
    with suppress(OSError):
        os.killpg(child.pid, signal.SIGKILL)
