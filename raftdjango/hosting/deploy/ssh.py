"""Run commands on a machine through the system's `ssh`, which applies the user's configuration.

A connection logs in only once, because a login may need a passphrase or a touch of a security key,
and firewalls limit the rate of logins. It starts `sh` on the machine, and sends it the commands.
"""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.remote.system import quote_output
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.output import command_output

if TYPE_CHECKING:
    from collections.abc import Iterator

OPTIONS = (
    "-oConnectTimeout=20",
    "-oServerAliveInterval=15",
    "-oServerAliveCountMax=6",
    # Override the settings that are meant for interactive sessions.
    "-oRequestTTY=no",
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",
    "-oForwardX11=no",
    # Use an existing master, but don't become one: closing it would end the user's other logins.
    "-oControlMaster=no",
)
TRUSTING_CONFIG = b"""\
StrictHostKeyChecking accept-new
Include ~/.ssh/config
Include /etc/ssh/ssh_config
"""
"""Unlike an option on the command line, a configuration file also applies to jump hosts."""
FAILURE_STATUS = 255
"""The exit status with which `ssh` reports an error of its own."""
STATUS_PREFIX = "raftdjango-status:"
REPORT_STATUS = f"printf '\\n{STATUS_PREFIX}%d\\n' $?"


def destination_arguments(destination: str) -> list[str]:
    """Return the arguments of `ssh` for `[user@]host[:port]`."""
    user, at_sign, host = destination.rpartition("@")
    options = []
    if host.count(":") == 1 or "]:" in host:
        host, _, port = host.rpartition(":")
        options = ["-p", port] if port else []
    return [*options, "--", f"{user}{at_sign}{host.strip('[]')}"]


def run_attached(destination: str, command: list[str]) -> int:
    """Log in, run a program with this process's input and output, and return its exit status."""
    output = command_output()
    output.flush()
    # A remote terminal merges the two output streams and alters binary data.
    is_interactive = os.isatty(0) and output.isatty() and os.isatty(2)
    terminal_options = ["-oRequestTTY=yes", "-oLogLevel=ERROR"] if is_interactive else []
    # `ssh` uses the first value that it gets for an option.
    options = [*terminal_options, "-oEscapeChar=none", *OPTIONS]
    arguments = ["ssh", *options, *destination_arguments(destination), shlex.join(command)]
    status = subprocess.call(arguments, stdout=output)  # noqa: S603
    return FAILURE_STATUS if status < 0 else status


class Connection:
    """A shell on a machine. Its methods raise `OSError` if the connection is lost or times out."""

    def __init__(self, destination: str, *, trust_new_hosts: bool) -> None:
        """Log in, or raise `OperationAborted`. `ssh` asks its questions on the terminal."""
        arguments = destination_arguments(destination)
        with ExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            log = directory / "log"
            command = ["ssh", "-E", str(log), *OPTIONS]
            if trust_new_hosts:
                with unsynced.open_file(directory / "config", "wb") as config:
                    config.write(TRUSTING_CONFIG)
                command += ["-F", str(directory / "config")]
            self._socket = _start([*command, *arguments, "sh"], log, cleanup)
            self._output = cleanup.enter_context(self._socket.makefile("rb"))
            cleanup.callback(self._wake_readers)
            try:
                self._send_script(f"exec 2>&1; {REPORT_STATUS}", None)
            except OSError as error:
                output = log.read_text(errors="replace")
                if isinstance(error, _ShellExited):
                    output += str(error)
                raise _login_failed(arguments, output) from None
            self._cleanup = cleanup.pop_all()

    def run(self, command: list[str], timeout_s: float) -> tuple[int, str]:
        """Run a program without any input, and return its exit status and its output."""
        return self._send_script(f"{shlex.join(command)} </dev/null; {REPORT_STATUS}", timeout_s)

    def replace_shell(self, command: list[str], timeout_s: float) -> None:
        """Start the last program. It reads from `send()`, and may be silent for `timeout_s`."""
        # The status shows that the shell has stopped reading, so it takes none of the input.
        self._send_script(f"{REPORT_STATUS}; exec {shlex.join(command)}", timeout_s)

    def set_timeout(self, timeout_s: float) -> None:
        """Change how long the last program may be silent."""
        with suppress(OSError):  # The connection may have been closed.
            self._socket.settimeout(timeout_s)

    def send(self, data: bytes) -> None:
        """Write to the standard input of the shell, or of the program that has replaced it."""
        # With `sendall()`, the timeout would limit the whole transfer instead of each pause.
        remaining = memoryview(data)
        while remaining:
            remaining = remaining[self._socket.send(remaining) :]

    def lines(self) -> Iterator[str]:
        """Yield the lines of output, until the connection is closed."""
        # Reading raises `ValueError` if another thread has called `close()`.
        with suppress(ValueError):
            for line in self._output:
                yield line.decode(errors="replace")

    def close(self) -> None:
        """Disconnect, even if another thread is waiting for output."""
        self._cleanup.close()

    def _wake_readers(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _send_script(self, script: str, timeout_s: float | None) -> tuple[int, str]:
        self._socket.settimeout(timeout_s)
        self.send(f"{script}\n".encode())
        lines: list[str] = []
        for line in self.lines():
            if line.startswith(STATUS_PREFIX) and line.endswith("\n"):
                return int(line.removeprefix(STATUS_PREFIX)), "".join(lines).strip()
            lines.append(line)
        raise _ShellExited("".join(lines))


class _ShellExited(ConnectionError):
    """The connection has ended before the command did. The argument is the last output."""


def _start(command: list[str], log: Path, cleanup: ExitStack) -> socket.socket:
    """Start `ssh`, and return a socket for its input and output, which supports timeouts."""
    local_end, ssh_end = socket.socketpair()
    cleanup.enter_context(local_end)
    with ssh_end, unsynced.open_file(log, "ab") as log_file:
        # A terminal must show requests such as "Confirm user presence". A pipe cannot be shared,
        # because `ssh` would make it non-blocking for this process too.
        errors = None if os.isatty(2) else log_file
        descriptor = ssh_end.fileno()
        process = subprocess.Popen(command, stdin=descriptor, stdout=descriptor, stderr=errors)  # noqa: S603
    cleanup.callback(process.wait)
    cleanup.callback(process.terminate)
    return local_end


def _login_failed(arguments: list[str], output: str) -> OperationAborted:
    lines = [
        f"The SSH login failed:\n{quote_output(output)}",
        f"Make sure that this command works: {shlex.join(['ssh', *arguments])}",
    ]
    if "IDENTIFICATION HAS CHANGED" in output:
        lines.append(
            "If you have reinstalled the machine, forget its old key with 'ssh-keygen -R ADDRESS'."
        )
    elif "Host key verification failed" in output:
        lines.append(
            "The host's key is unknown. In CI, add it to ~/.ssh/known_hosts. To accept it without "
            "verification instead, add --trust-new-hosts after the name of the command."
        )
    return OperationAborted("\n".join(lines))
