"""Run the functions of the `remote` package on a machine, over one SSH session.

Only fixed command lines reach the machine's shell. Everything else travels as JSON on standard
input, so secrets appear in no process list or sudo log, and names and paths need no quoting.
"""

from __future__ import annotations

import base64
import json
import threading
from contextlib import contextmanager, suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from raftdjango.hosting.deploy.remote import apt, bundle
from raftdjango.hosting.deploy.remote.server import (
    HEARTBEAT_INTERVAL_S,
    HOLDING_SILENCE_TIMEOUT_S,
    SILENCE_TIMEOUT_S,
)
from raftdjango.hosting.deploy.remote.system import MESSAGE_PREFIX, quote_output
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.hosting.deploy.remote.site import Site
    from raftdjango.hosting.deploy.ssh import Connection

P = ParamSpec("P")
R = TypeVar("R")

PYTHON = "/usr/bin/python3"
BOOTSTRAP = (
    "import base64, os, sys; "
    'descriptor = os.memfd_create("raftdjango-deploy"); '
    "os.write(descriptor, base64.b64decode(sys.stdin.buffer.readline())); "
    'sys.path.insert(0, f"/proc/self/fd/{descriptor}"); '
    "from remote.server import serve; "
    "serve()"
)
"""Imports the `remote` package from a zip archive that arrives on the first line of input."""
COMMAND_TIMEOUT_S = apt.LOCK_TIMEOUT_S + 900


class Machine:
    """One machine of the site. Errors are raised as `OperationAborted`, without the node's name."""

    def __init__(self, site: Site, connection: Connection, say: Callable[[str], None]) -> None:
        self.site = site
        self.node = site.node
        self.say = say
        """Displays a line of progress for this machine."""
        self.event_handlers: dict[str, Callable[[], object]] = {}
        """What to do for each event that the machine may report during a call."""
        self.handle_output: Callable[[str, str], None] = lambda _stream, line: say(line)
        """Receives the name of the stream and the text of each line that a command prints."""
        self._connection = connection
        self._sudo: list[str] = []
        self._send_lock = threading.Lock()
        self._is_closed = threading.Event()

    def close(self) -> None:
        """Close the connection. A call that is in progress continues on the machine."""
        self._is_closed.set()
        self._connection.close()

    @property
    def is_connected(self) -> bool:
        """Whether the connection has neither been closed nor found to be lost."""
        return not self._is_closed.is_set()

    @contextmanager
    def while_visitors_wait(self) -> Iterator[None]:
        """Give up on a silent machine sooner than usual."""
        self._connection.set_timeout(HOLDING_SILENCE_TIMEOUT_S)
        try:
            yield
        finally:
            self._connection.set_timeout(SILENCE_TIMEOUT_S)

    # -- Before Python is available ----------------------------------------------------------------

    def check_system(self) -> bool:
        """Check that the machine can run the site, and return whether it has Python already."""
        user = self._run(["id", "-un"])[1]
        if user != "root":
            self._sudo = ["sudo", "-n"]
        status, output = self._run(["true"])
        if status != 0:
            raise OperationAborted(
                f"The user {user} cannot run sudo without a password:\n"
                f"{quote_output(output)}\nAdd the line '{user} ALL=(ALL) "
                "NOPASSWD: ALL' to a file in /etc/sudoers.d, or set DEPLOY['SSH_USER'] to 'root'."
            )
        if self._run(["test", "-d", "/run/systemd/system", "-a", "-x", "/usr/bin/apt-get"])[0]:
            raise OperationAborted(
                "This machine does not run Debian or Ubuntu with systemd. Reinstall it, or set it "
                "up by hand with 'raftctl systemd'."
            )
        # A minimal installation may have the interpreter without the whole standard library.
        return self._run([PYTHON, "-I", "-c", "import json, ssl, http.client"])[0] == 0

    def install_python(self) -> None:
        """Install the distribution's Python."""
        self.say("Installing python3.")
        status, output = self._run(apt.install_command(["python3"]))
        if status != 0:
            raise OperationAborted(apt.describe_failure(["python3"], status, output))

    def start(self) -> None:
        """Start the process that executes calls."""
        if self._run([PYTHON, "-I", "-c", "import sys; sys.exit(sys.version_info < (3, 11))"])[0]:
            raise OperationAborted(
                "This machine's Python is older than 3.11. Use Debian 12, Ubuntu 24.04 or a newer "
                "release."
            )
        command = [*self._sudo, PYTHON, "-I", "-c", BOOTSTRAP]
        try:
            self._connection.replace_shell(command, SILENCE_TIMEOUT_S)
            self._send(base64.b64encode(bundle.pack()))
        except OSError:
            raise _connection_lost() from None
        threading.Thread(target=self._send_heartbeats, daemon=True).start()

    def _run(self, command: list[str]) -> tuple[int, str]:
        try:
            return self._connection.run([*self._sudo, *command], COMMAND_TIMEOUT_S)
        except OSError:
            raise _connection_lost() from None

    # -- Calls -------------------------------------------------------------------------------------

    def call(
        self, function: Callable[Concatenate[Site, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call a function of the `remote` package on the machine, and return its result."""
        request = {
            "module": function.__module__.rpartition(".")[2],
            "function": function.__name__,
            "site": asdict(self.site),
            "args": args,
            "kwargs": kwargs,
        }
        try:
            self._send(json.dumps(request).encode())
            result: R = self._receive()
        except OSError:
            # A late response must not be taken for the result of the next call.
            self.close()
            raise _connection_lost() from None
        return result

    def _send(self, line: bytes) -> None:
        with self._send_lock:
            self._connection.send(line + b"\n")

    def _send_heartbeats(self) -> None:
        with suppress(OSError):
            while not self._is_closed.wait(HEARTBEAT_INTERVAL_S):
                self._send(b"")

    def _handle(self, event: str) -> None:
        problem = None
        try:
            self.event_handlers[event]()
        except OperationAborted as error:
            problem = str(error)
        self._send(json.dumps({"error": problem}).encode())

    def _receive(self) -> Any:
        other_output = []
        for line in self._connection.lines():
            if not line.startswith(MESSAGE_PREFIX) or not line.endswith("\n"):
                other_output.append(line)
                continue
            message = json.loads(line.removeprefix(MESSAGE_PREFIX))
            if "result" in message:
                return message["result"]
            if "error" in message:
                raise OperationAborted(message["error"])
            if "progress" in message:
                self.say(message["progress"])
            if "output" in message:
                self.handle_output(*message["output"])
            if "event" in message:
                self._handle(message["event"])
        self.close()
        raise _connection_lost("".join(other_output))


def _connection_lost(output: str = "") -> OperationAborted:
    details = f" Its last output was:\n{quote_output(output)}\n" if output.strip() else " "
    return OperationAborted(
        f"The connection to this machine was lost.{details}Check that the machine is running, and "
        "run the command again."
    )
