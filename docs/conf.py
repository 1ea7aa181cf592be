"""The Sphinx configuration for `make docs`. Warnings and broken links are errors."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx

project = "raftdjango"
# The file is read by its path, since the installed package may be another release.
release = runpy.run_path(str(Path(__file__).parents[1] / "raftdjango/__init__.py"))["__version__"]
extensions = ["myst_parser"]
html_theme = "furo"
html_title = f"{project} {release}"
myst_heading_anchors = 4

INCLUDED = {"README": "overview", "CHANGELOG": "changelog"}
"""Maps each file in the repository's root to the page that includes it."""
OUTSIDE = re.compile(
    r"\[([^]]+)\]\((?:\.\./)*((?:tests|demo_site)/[^)]+|CONTRIBUTING\.md|SECURITY\.md)\)"
)
"""Matches a link to a repository file that has no page. The link is replaced by the file's path."""


def _link_included(app: Sphinx, page: str, source: list[str]) -> None:
    """Redirect a page's links to an included file, so that they lead to that file's page."""
    for file, here in INCLUDED.items():
        source[0] = re.sub(rf"\]\((\.\./)+{file}\.md", f"](/{here}.md", source[0])
    source[0] = OUTSIDE.sub(r"\1 (`\2`)", source[0])


def _link_from_included(app: Sphinx, file: Path, page: str, source: list[str]) -> None:
    """Rewrite an included file's links, so that they lead to the pages in this directory."""
    source[0] = source[0].replace("](docs/", "](/").replace("](CHANGELOG.md", "](/changelog.md")
    source[0] = OUTSIDE.sub(r"\1 (`\2`)", source[0])


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.connect("source-read", _link_included)
    app.connect("include-read", _link_from_included)
