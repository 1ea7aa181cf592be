"""Finds the manual's Markdown pages.

Their only source is `docs/`. `setup.py` copies them into the package when it builds a wheel.
"""

from pathlib import Path

PACKAGED_DIRECTORY = "raftdjango/utils/manual/docs"
"""The location of the pages in a wheel."""


def page_files() -> dict[str, Path]:
    """Return the file of each page by the page's name, such as `guides/backups`."""
    root = Path(__file__).parents[3]
    directory = root / PACKAGED_DIRECTORY
    if directory.is_dir():
        return _pages_in(directory)
    # An editable installation runs from the source tree.
    return _pages_in(root / "docs") | {"changelog": root / "CHANGELOG.md"}


def _pages_in(directory: Path) -> dict[str, Path]:
    paths = sorted([*directory.glob("*.md"), *directory.glob("[a-z]*/*.md")])
    return {path.relative_to(directory).with_suffix("").as_posix(): path for path in paths}
