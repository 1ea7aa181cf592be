"""Tests that the tutorial's code blocks run in order, and print the output that the page shows.

All `sh` blocks run in the same shell. A `text` block lists lines that the preceding `sh` block must
print. A `python` block is appended to the file that its first line names. The test changes only the
ports, and uses its own Python environment instead of installing a new one.
"""

from __future__ import annotations

import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.harness.ports import free_ports
from tests.support.waiting import wait_until
from tests.system.manual.terminal import Terminal

PORTS = ("7001", "7002", "7003")
STATUS = "raftdjango status --local || test $? = 1\n"
"""The exit status is 1 if the cluster is degraded, which must not end the shell."""
VARYING = re.compile(r"\b([0-9a-f]{32}|\d+( m?s\b)?)")
"""The cluster id, terms, log indexes and times that `raftdjango` prints."""


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    # The paths of pytest's temporary directories are too long for the nodes' sockets.
    with tempfile.TemporaryDirectory(prefix="tutorial") as directory:
        terminal = Terminal(Path(directory))
        yield terminal
        terminal.close()
        sys.stdout.write(terminal.everything())  # pytest shows this if the test has failed.


def missing_lines(shown: str, output: str, commands: str) -> list[str]:
    """Return the lines that the page shows but that are missing from the commands' output."""

    def words(line: str) -> list[str]:
        return (VARYING.sub("#", line) if "--local" in commands else line).split()

    printed = [words(line) for line in output.splitlines()]

    def is_printed(line: str) -> bool:
        start = words(line.removesuffix("..."))
        if line.endswith("..."):
            return any(other[: len(start)] == start for other in printed)
        return start in printed

    return [line for line in shown.splitlines() if not is_printed(line)]


def check_output(terminal: Terminal, commands: str, shown: str) -> None:
    def is_shown() -> bool:
        return not missing_lines(shown, terminal.output(), commands)

    def is_shown_next_time() -> bool:
        terminal.run(commands)
        return is_shown()

    if commands.endswith("&\n"):
        wait_until(is_shown, shown)
    elif commands == STATUS and not is_shown():
        # Unlike a person, the test may run this command before the last heartbeat has arrived.
        wait_until(is_shown_next_time, shown, 60)
    else:
        assert missing_lines(shown, terminal.output(), commands) == []


@pytest.mark.cluster
@pytest.mark.smoke
def test_tutorial_works_as_written(terminal: Terminal) -> None:
    page = (ROOT / "docs/tutorial.md").read_text()
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    page = re.sub("|".join(PORTS), lambda port: str(ports[port[0]]), page)
    installation, *blocks = re.findall(r"^```(\w*)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert installation[1].endswith("pip install path/to/raftdjango\n")

    commands = ""
    for language, text in blocks:
        if language == "sh":
            commands = STATUS if text.startswith("raftdjango status") else text
            terminal.run(commands)
        elif language == "text":
            check_output(terminal, commands, text)
        else:
            name = re.match(r"# Add to the end of (\S+)\n", text)
            assert name, f"The page does not say what to do with:\n{text}"
            file = terminal.directory / name[1]
            file.write_text(file.read_text() + text)

    assert commands.endswith("wait\n"), "the page must end with stopping the nodes"
    assert "Traceback" not in terminal.everything()
