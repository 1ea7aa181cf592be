"""Run the installed release's management commands for the developer's computer."""

from __future__ import annotations

import base64
import json
import os
import selectors
import subprocess
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, TypedDict

from . import services
from .system import StepFailed, process_options, run, send, try_run

if TYPE_CHECKING:
    from .site import Site

READ_BYTES = 65536
DETACHED_SCRIPT = """
import base64, json, shlex, subprocess, sys
command = json.loads(base64.b64decode(sys.argv[1]))
print("Running:", shlex.join(command[1:]), flush=True)
status = subprocess.call(command)
print("The command", command[1], "exited with status", status, end=".\\n")
sys.exit(status != 0)
"""
"""Logs the start and the result. The arguments are encoded, because systemd expands variables."""


class Result(TypedDict):
    status: int
    stdout: str
    stderr: str


def manage(site: Site, arguments: list[str], variables: dict[str, str] | None = None) -> Result:
    """Run a management command without any input."""
    result = try_run([site.manage_script, *arguments], user=site.name, environment=variables)
    return {"status": result.returncode, "stdout": result.stdout, "stderr": result.stderr}


def start_detached(site: Site, arguments: list[str]) -> None:
    """Start a management command as a service, which does not depend on this connection."""
    unit = site.manage_unit
    if services.is_active(unit):
        raise StepFailed(
            "Nothing was run, because an earlier detached command is still running on this "
            f"machine. Follow it with '{site.command('logs --service manage --follow')}', or "
            f"choose another machine with --node. To abort it, run 'sudo systemctl stop {unit}' "
            "on this machine."
        )
    command = base64.b64encode(json.dumps([str(site.manage_script), *arguments]).encode())
    options = [f"--unit={unit}", f"--uid={site.name}", "--service-type=exec", "--collect"]
    options += [f"--description=Management command for {site.name}"]
    options += ["--setenv=LANG=C.UTF-8", "--setenv=PYTHONUNBUFFERED=1"]
    run(["systemd-run", *options, sys.executable, "-I", "-c", DETACHED_SCRIPT, command.decode()])


class _Command:
    """A running command, whose output is sent to the developer's computer line by line."""

    def __init__(self, process: subprocess.Popen[str], question_prefix: str) -> None:
        self._process = process
        self._question_prefix = question_prefix
        self._selector = selectors.DefaultSelector()
        self._partial_lines = {"stdout": b"", "stderr": b""}
        for stream in self._partial_lines:
            self._selector.register(getattr(process, stream), selectors.EVENT_READ, stream)

    def write(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `follow()` reports that the command has exited.
            os.write(self._process.stdin.fileno(), f"{line}\n".encode())

    def follow(self) -> int | str:
        question = None
        while self._selector.get_map() and question is None:
            for key, _ in self._selector.select():
                for line in self._read_lines(key):
                    if key.data == "stdout" and line.startswith(self._question_prefix):
                        question = line.removeprefix(self._question_prefix)
                    else:
                        send({"output": [key.data, line]})
        if question is not None:
            _waiting_commands.append(self)
            return question
        with self._selector, self._process:
            return self._process.wait()

    def _read_lines(self, key: selectors.SelectorKey) -> list[str]:
        # Only whole lines are sent, because a part of a secret would not be redacted.
        data = os.read(key.fd, READ_BYTES)
        *lines, rest = (self._partial_lines[key.data] + data).split(b"\n")
        self._partial_lines[key.data] = rest
        if not data:
            self._selector.unregister(key.fileobj)
            if rest:
                lines.append(rest)
        return [line.decode(errors="replace") for line in lines]


_waiting_commands: list[_Command] = []


def start(
    site: Site, arguments: list[str], variables: dict[str, str], question_prefix: str
) -> int | str:
    """Run a management command until it exits or asks. Return its status or its question."""
    environment = {"PYTHONUNBUFFERED": "1", **variables}
    process = subprocess.Popen(  # noqa: S603
        [site.manage_script, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        **process_options(user=site.name, cwd="/", environment=environment),
    )
    return _Command(process, question_prefix).follow()


def reply(site: Site, line: str) -> int | str:
    """Answer the latest question. Return the command's exit status or its next question."""
    command = _waiting_commands.pop()
    command.write(line)
    return command.follow()
