"""The code blocks of a page of the manual."""

from __future__ import annotations

import re
import textwrap

from tests.support.harness.forked import ROOT

FENCED = re.compile(r"^ *```\w*\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


class Page:
    """A page that knows which of its fenced blocks no test has taken yet."""

    def __init__(self, name: str) -> None:
        self.text = (ROOT / "docs" / name).read_text()
        self.untaken = [textwrap.dedent(block) for block in FENCED.findall(self.text)]
        self._blocks = list(self.untaken)

    def take(self, mark: str) -> str:
        """Return the one block that contains `mark`."""
        (block,) = [each for each in self._blocks if mark in each]
        self.untaken = [each for each in self.untaken if each != block]
        return block

    def command(self, start: str) -> str:
        """Return the one indented or quoted command that begins with `start`."""
        (command,) = self.commands(start)
        return command

    def commands(self, start: str) -> list[str]:
        """Return all such commands, in the order of the page."""
        found = re.findall(rf"(?:^    |`)({re.escape(start)}[^`\n]*)", self.text, re.M)
        return list(dict.fromkeys(found))
