"""Run programs, read files and report progress on a machine."""

from __future__ import annotations

import json
import os
import pwd
import re
import shlex
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
MESSAGE_PREFIX = "raftdjango-deploy:"
"""Marks our messages, because a login script may print to standard output too."""
OUTPUT_LINES_MAX = 30

_send_lock = threading.Lock()


class StepFailed(Exception):
    """A step has failed on this machine. The message gives the reason and the next step."""


def send(message: Mapping[str, object]) -> None:
    """Send a message to `raftdjango deploy`. Do nothing if the connection is broken."""
    line = f"\n{MESSAGE_PREFIX}{json.dumps(message)}\n".encode()
    with _send_lock, suppress(OSError):
        while line:
            line = line[os.write(sys.stdout.fileno(), line) :]


def progress(text: str) -> None:
    """Show a line of progress to the operator."""
    send({"progress": text})


def run(
    command: Sequence[str | Path], *, advice: str = "", **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a program. If it fails, raise `StepFailed` with its output and the given advice."""
    result = try_run(command, **options)
    if result.returncode:
        output = quote_output(f"{result.stdout}\n{result.stderr}")
        raise StepFailed(
            f"The command '{shlex.join(map(str, command))}' exited with status "
            f"{result.returncode}:\n{output}\n{advice}".rstrip()
        )
    return result


def try_run(
    command: Sequence[str | Path],
    *,
    user: str = "root",
    cwd: str | Path = "/",
    environment: Mapping[str, str] | None = None,
    stdin: Any = subprocess.DEVNULL,
) -> subprocess.CompletedProcess[str]:
    """Run a program as the given user in a clean environment, and return its result."""
    options = process_options(user=user, cwd=cwd, environment=environment)
    return subprocess.run(command, stdin=stdin, capture_output=True, check=False, **options)  # noqa: S603


def process_options(
    *, user: str, cwd: str | Path, environment: Mapping[str, str] | None
) -> dict[str, Any]:
    """Return the arguments of `Popen` that select a user and a clean environment."""
    account = pwd.getpwnam(user)
    defaults = {"PATH": PATH, "HOME": account.pw_dir, "USER": user, "LANG": "C.UTF-8"}
    return {
        "user": account.pw_uid,
        "group": account.pw_gid,
        "extra_groups": os.getgrouplist(user, account.pw_gid),
        "cwd": cwd,
        "env": {**defaults, **(environment or {})},
        "encoding": "utf-8",
        "errors": "replace",
    }


def parse_json(output: str) -> dict[str, Any]:
    """Return the JSON object that a command printed, ignoring anything that the project printed."""
    for match in reversed(list(re.finditer(r'^\{(?="|\n)', output, re.MULTILINE))):
        try:
            return dict(json.JSONDecoder().raw_decode(output, match.start())[0])
        except ValueError:
            continue
    return {}


def quote_output(output: str) -> str:
    """Return the last lines of a program's output, indented for use in a message."""
    lines = [line for line in output.splitlines() if line.strip()]
    return "\n".join(f"    {line}" for line in lines[-OUTPUT_LINES_MAX:])


def read_text(path: str | Path) -> str | None:
    """Return the contents of a file, or None if it does not exist."""
    try:
        return Path(path).read_bytes().decode(errors="surrogateescape")
    except FileNotFoundError:
        return None
