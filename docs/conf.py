"""Sphinx builds this folder as HTML: `make docs`.  Warnings and broken links are errors."""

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

INCLUDED = {"README": "index", "CHANGELOG": "changelog"}
"""Files beside this folder, and the pages here that include them."""
OUTSIDE = re.compile(r"\[([^]]+)\]\((?:\.\./)*(tests/[^)]+|CONTRIBUTING\.md|SECURITY\.md)\)")
"""A link to what has no page here: a file of the repository, which is named instead."""


def _link_included(app: Sphinx, page: str, source: list[str]) -> None:
    """In a page: have links to such a file lead to its page here."""
    for file, here in INCLUDED.items():
        source[0] = re.sub(rf"\]\((\.\./)+{file}\.md", f"](/{here}.md", source[0])
    source[0] = OUTSIDE.sub(r"\1 (`\2`)", source[0])


def _link_from_included(app: Sphinx, file: Path, page: str, source: list[str]) -> None:
    """In such a file: have links lead to the pages of this folder."""
    source[0] = source[0].replace("](docs/", "](/").replace("](CHANGELOG.md", "](/changelog.md")
    source[0] = OUTSIDE.sub(r"\1 (`\2`)", source[0])


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.connect("source-read", _link_included)
    app.connect("include-read", _link_from_included)
