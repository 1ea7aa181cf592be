"""Finds the part of the manual that a topic names, and lists or suggests topics."""

from __future__ import annotations

import difflib
import re
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.utils.manual import TROUBLESHOOTING, help_command
from raftdjango.utils.manual.pages import page_files
from raftdjango.utils.manual.text import format_markdown, wrap

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# Code blocks are matched too, so that the comments in them are not mistaken for headings.
HEADING_OR_CODE = re.compile(
    r"^```(?s:.*?)^```$|^(?P<anchors>(?:<a name=.*\n+)*)(?P<level>#+) (?P<title>.*)", re.MULTILINE
)
SUGGESTIONS_MAX = 5


class UnknownTopic(LookupError):
    """Raised for a topic that the manual does not have. The message suggests similar topics."""


class Section(NamedTuple):
    """A heading with its text and its subsections. A page's first section is the whole page."""

    page: str
    title: str
    codes: tuple[str, ...]
    """The names of the anchors above the heading."""
    markdown: str

    @property
    def slug(self) -> str:
        """The name by which links refer to the heading."""
        return re.sub(r"[^\w -]", "", self.title.lower()).replace(" ", "-")


class Manual:
    """The topics of the installed manual."""

    def __init__(self) -> None:
        self._topics: dict[str, Section] = {}
        self._pages: list[str] = []
        self._codes: list[str] = []
        for page, path in page_files().items():
            self._add_page(page, path.read_text(encoding="utf-8"))

    def _add_page(self, page: str, markdown: str) -> None:
        # The other pages only include a file.
        if markdown.startswith("# "):
            self._pages.append(page)
        for section in _split_sections(page, markdown):
            self._topics.setdefault(page, section)
            for name in (section.slug, *section.codes):
                self._topics.setdefault(f"{page}/{name}", section)
            if page == TROUBLESHOOTING:
                self._codes += section.codes

    def find(self, topic: str) -> Section:
        """Return a topic's section, or raise `UnknownTopic`.

        A path such as `docs/troubleshooting.md#down` works too, because the JSON status contains
        such paths.
        """
        name = re.sub(r"^docs/|\.md\b", "", topic.lower()).replace("#", "/").strip("/")
        prefixes = [""] if ".md" in topic else [f"{TROUBLESHOOTING}/", "guides/", "ref/", ""]
        for prefix in prefixes:
            if section := self._topics.get(prefix + name):
                return section
        lines = [f"The manual has no topic {topic!r}."]
        if similar := self._similar_topics(name):
            lines += ["These topics are similar:", *(f"    {help_command(s)}" for s in similar)]
        lines.append(f"To list the topics, run '{help_command()}'.")
        raise UnknownTopic("\n".join(lines))

    def _similar_topics(self, name: str) -> list[str]:
        by_last_part: dict[str, str] = {}
        for topic in (*self._codes, *self._pages, *self._topics):
            by_last_part.setdefault(topic.rpartition("/")[2], topic)
        word = name.rpartition("/")[2]
        matches = difflib.get_close_matches(word, by_last_part, cutoff=0.75)
        matches += [part for part in by_last_part if word in part and part not in matches]
        return [by_last_part[part] for part in matches[:SUGGESTIONS_MAX]]

    def show(self, topics: Sequence[str]) -> str:
        """Return the text of the topics, or a list of all topics if none is given."""
        if not topics:
            return self._list_topics()
        sections = dict.fromkeys(map(self.find, topics))  # Several codes may share an entry.
        return "\n\n".join(format_markdown(section.markdown, section.page) for section in sections)

    def _list_topics(self) -> str:
        groups = {
            "Introduction": [page for page in self._pages if "/" not in page],
            "Guides": [page for page in self._pages if page.startswith("guides/")],
            "Reference": [page for page in self._pages if page.startswith("ref/")],
            "Problems that the status reports": sorted(self._codes),
        }
        blocks = [f"{title}:\n{wrap(', '.join(names), '  ')}" for title, names in groups.items()]
        blocks.append(
            f"To read a topic: {help_command()} TOPIC\n"
            f"If your site is down: {help_command('if-your-site-is-down')}"
        )
        return "\n\n".join(blocks)


def _split_sections(page: str, markdown: str) -> Iterator[Section]:
    headings = [match for match in HEADING_OR_CODE.finditer(markdown) if match["level"]]
    for position, heading in enumerate(headings, 1):
        level = len(heading["level"])
        ends = (later.start() for later in headings[position:] if len(later["level"]) <= level)
        codes = tuple(re.findall(r'name="([^"]+)"', heading["anchors"]))
        yield Section(page, heading["title"], codes, markdown[heading.start() : next(ends, None)])
