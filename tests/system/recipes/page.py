"""The code blocks of a page of the manual, and the example files that the manual links to."""

from __future__ import annotations

import re
import textwrap

from tests.support.harness.forked import ROOT

FENCED = re.compile(r"^ *```\w*\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
EXAMPLES = ROOT / "docs/examples/deployment"


def example(name: str) -> str:
    """Return the text of an example file for a deployment."""
    return (EXAMPLES / name).read_text()


class Page:
    """A page that tracks which of its fenced blocks have not been used by a test yet."""

    def __init__(self, name: str) -> None:
        self.text = (ROOT / "docs" / name).read_text()
        self.untaken = [textwrap.dedent(block) for block in FENCED.findall(self.text)]
        self._blocks = list(self.untaken)

    def take(self, mark: str) -> str:
        """Return the one block that contains `mark`."""
        (block,) = [candidate for candidate in self._blocks if mark in candidate]
        self.untaken = [other for other in self.untaken if other != block]
        return block

    def command(self, start: str) -> str:
        """Return the one indented or quoted command that begins with `start`."""
        (command,) = self.commands(start)
        return command

    def commands(self, start: str) -> list[str]:
        """Return all indented or quoted commands that begin with `start`, in page order."""
        found = re.findall(rf"(?:^    |`)({re.escape(start)}[^`\n]*)", self.text, re.M)
        return list(dict.fromkeys(found))
