"""The manual can be read in a terminal, and its references lead to topics that exist."""

import re
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli.catalog import COMMANDS
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.utils.manual.pages import page_files
from raftdjango.utils.manual.text import format_markdown
from raftdjango.utils.manual.topics import Manual, UnknownTopic

MARKDOWN = """<a name="code"></a>

### A `title`

1. **Run** `a command --with **options` or read [the guide](../guides/undo.md#rows).

| Case | Effect |
|---|---|
| `a \\| b` | See [above](#a-title). |

```python
# A comment that is longer than the terminal is wide
```
"""
TEXT = """A title
-------

1. Run `a command --with **options` or
   read the guide [1].

* `a | b`
    Effect: See above [2].

    # A comment that is longer than the terminal is wide

[1] raftdjango help guides/undo/rows
[2] raftdjango help ref/page/a-title"""


@pytest.fixture(scope="module")
def manual():
    return Manual()


def test_markdown_is_formatted_for_the_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    assert format_markdown(MARKDOWN, "ref/page") == TEXT


def test_each_problem_leads_to_its_own_entry(manual):
    for kind in set(ProblemKind) - {ProblemKind.UNKNOWN}:
        problem = Problem.create(kind)
        topic = problem.help_command.removeprefix("raftdjango help ")
        assert topic not in COMMANDS, "Add the code to AMBIGUOUS_CODES."
        section = manual.find(topic)
        assert kind.code in section.codes
        assert section.markdown.count("\n### ") == 1
        assert manual.find(problem.to_health_json()["manual"]) == section


def test_every_link_leads_to_a_topic(manual):
    pages = [format_markdown(path.read_text(), page) for page, path in page_files().items()]
    text = "\n".join([*pages, manual.show([])])
    topics = set(re.findall(r"[]:] raftdjango help ([a-z]\S+)$", text, re.MULTILINE))
    assert {"guides/backups", "if-your-site-is-down"} <= topics
    assert not re.findall(r"\]\(\S+\.md", text)
    # These two pages only include files that are not installed.
    for topic in topics - {"overview", "changelog"}:
        assert manual.find(topic)


def test_the_topics_of_released_messages_are_reachable(manual):
    _, *released = Path(__file__).with_name("released_topics.txt").read_text().splitlines()
    for topic in released:
        assert manual.find(topic)


def test_a_shared_entry_is_shown_once(manual):
    assert manual.show(["down", "unheard"]) == manual.show(["down"])


@pytest.mark.parametrize(
    ("topic", "suggestion"),
    [
        ("no-majority", "no_majority"),
        ("disk", "disk_full"),
        ("disaster", "guides/disaster-recovery"),
    ],
)
def test_a_wrong_topic_gets_suggestions(manual, topic, suggestion):
    with pytest.raises(UnknownTopic, match=f"raftdjango help {suggestion}\n"):
        manual.find(topic)


def test_raftctl_shows_the_manual_too(capsys):
    call_command("raftctl", "help", "no_majority")
    assert "] raftdjango help guides/disaster-recovery/" in capsys.readouterr().out
    with pytest.raises(CommandError, match="run 'raftdjango help'"):
        call_command("raftctl", "help", "nonsense")
