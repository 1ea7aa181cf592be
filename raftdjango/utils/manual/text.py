"""Formats the Markdown that the manual uses as plain text for a terminal.

Code is never wrapped, so that commands can be copied. Tables become lists, because their cells are
too long for columns. Links become footnotes with the command that displays their target.
"""

from __future__ import annotations

import posixpath
import re
import shutil
import textwrap

from raftdjango.utils.manual import help_command

WIDTH_MIN = 40
WIDTH_MAX = 100
NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"
BLOCK = re.compile(
    r"^ *```(?P<language>.*)\n(?P<code>(?s:.*?))^ *```$|(?P<table>(?:^ *\|.*\n)+)|^.+", re.MULTILINE
)
INLINE = re.compile(
    r"(?P<code>`[^`]+`)|(?P<image>!)?\[(?P<label>(?:`[^`]*`|[^]`])*)\]\((?P<target>[^)]+)\)"
    r"|\*\*|<a name=.*?</a>|<!--.*?-->"
)
LIST_MARKER = re.compile(r" *(?:[*-] |\d+\. )?")


def format_markdown(markdown: str, page: str) -> str:
    """Return a part of the given page as plain text."""
    formatter = _Formatter(page)
    text = BLOCK.sub(formatter.format_block, markdown)
    notes = "\n".join(f"[{number}] {target}" for target, number in formatter.footnotes.items())
    return re.sub(r"\n{3,}", "\n\n", f"{text}\n\n{notes}").strip()


def wrap(text: str, prefix: str = "") -> str:
    """Wrap a paragraph to the terminal's width, and align its lines after the prefix."""
    width = max(WIDTH_MIN, min(shutil.get_terminal_size().columns, WIDTH_MAX))
    return textwrap.fill(
        text,
        width,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_long_words=False,
        break_on_hyphens=False,
    ).replace(NO_BREAK_SPACE, " ")


class _Formatter:
    def __init__(self, page: str) -> None:
        self._page = page
        self.footnotes: dict[str, int] = {}

    def format_block(self, block: re.Match[str]) -> str:
        if block["code"] is not None:
            is_sphinx_directive = block["language"].startswith("{")
            return "" if is_sphinx_directive else textwrap.indent(block["code"].rstrip(), "    ")
        if block["table"]:
            return self._format_table(block["table"])
        line = block[0]
        if line.startswith("    "):
            return line
        if line.startswith("#"):
            level, _, title = line.replace("`", "").partition(" ")
            underline = "-" if level.startswith("###") else "="
            return f"{title}\n{underline * len(title)}"
        text = LIST_MARKER.sub("", line, count=1)
        return self._format_paragraph(text, line.removesuffix(text))

    def _format_table(self, table: str) -> str:
        header, _, *rows = map(_split_cells, table.splitlines())
        lines = []
        for first_cell, *cells in rows:
            lines.append(self._format_paragraph(first_cell, "* "))
            for title, cell in zip(header[1:], cells, strict=False):
                if cell:
                    lines.append(self._format_paragraph(f"{title}: {cell}", "    "))
        return "\n".join(lines) + "\n"

    def _format_paragraph(self, text: str, prefix: str) -> str:
        return wrap(INLINE.sub(self._format_inline, text), prefix)

    def _format_inline(self, match: re.Match[str]) -> str:
        if match["code"]:
            return match["code"].replace(" ", NO_BREAK_SPACE)
        if match["image"] or not match["target"]:
            return ""
        note = self._describe_target(match["target"])
        number = self.footnotes.setdefault(note, len(self.footnotes) + 1)
        return f"{match['label']}{NO_BREAK_SPACE}[{number}]"

    def _describe_target(self, target: str) -> str:
        if "://" in target:
            return target
        file, _, anchor = target.partition("#")
        path = f"docs/{self._page}.md"
        if file:
            path = posixpath.normpath(posixpath.join(posixpath.dirname(path), file))
        if page := re.fullmatch(r"docs/(.+)\.md", path):
            return help_command(f"{page[1]}/{anchor}".rstrip("/"))
        return f"{path} in raftdjango's source repository"


def _split_cells(row: str) -> list[str]:
    return [cell.strip().replace(r"\|", "|") for cell in re.split(r"(?<!\\)\|", row)[1:-1]]
