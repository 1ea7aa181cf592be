"""The manual in a terminal, and the commands with which messages refer to it.

    pages.py    finds the Markdown pages, in the installed package or in the source tree
    topics.py   finds the page or section that a topic names
    text.py     formats Markdown for a terminal

A topic is a problem's code, a page such as `guides/backups`, or a section such as
`guides/backups/daily-backups`. Nothing in this package needs Django's settings.
"""

from raftdjango.utils.advice import help_program

TROUBLESHOOTING = "troubleshooting"
"""The page that has an entry for each problem's code."""
AMBIGUOUS_CODES = frozenset({"releases"})
"""The codes that are also commands, for which `raftdjango help` shows the command's options."""


def help_command(*topics: str) -> str:
    """Return the command with which the reader of a message can display these topics."""
    names = (f"{TROUBLESHOOTING}/{name}" if name in AMBIGUOUS_CODES else name for name in topics)
    return " ".join([help_program(), *filter(None, names)])


def see_help(topic: str) -> str:
    """Return a sentence that refers the reader of a message to a topic."""
    return f"For details, run '{help_command(topic)}'."
