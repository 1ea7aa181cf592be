"""Read the rules of `.gitignore` and `.dockerignore` files, in one syntax and without either tool.

An image has no Git, and Docker cannot be asked what it would exclude. `pathspec` implements only
Git's syntax, and cannot translate it. The two tools differ as follows:

* Git reads a file in each directory, and matches a bare name at any depth. Docker reads one file,
  and matches from the root of the build context.
* Git never looks inside an ignored directory. Docker lets the last rule decide that matches either
  the path or one of its parents.
* Docker 20.10 compares a rule only with the path, and with the one parent that has as many
  segments as the rule. It enters an excluded directory only if an exception spells it out.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from functools import cache
from itertools import accumulate, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

GITIGNORE = ".gitignore"
DOCKER_IGNORE_FILES = (".dockerignore", ".containerignore")
KEPT_COMMENT = "# The image keeps these files:"
"""In Docker's file, the exceptions below this line are deliberate."""
TOKEN = re.compile(r"\\.|\*+|\[[!^]?+\]?+(?:\[:\w+:\]|\\.|[^\]])*+\]|.", re.DOTALL)
CLASS_MEMBER = re.compile(r"\[:(?P<name>\w+):\]|\w-\w|\\?(?P<sign>[!-/:-@\[-`{-~])|\\?.")
NAMED_CLASSES = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "digit": "0-9",
    "lower": "a-z",
    "upper": "A-Z",
}
SPECIAL = re.compile(r"[*?\[\]\\+(){}|^#!]")
"""Some versions of Docker and podman copy these characters into a regular expression."""


class Rule(NamedTuple):
    pattern: str
    """A pattern in Docker's syntax, relative to the root."""
    is_exception: bool = False
    is_for_directories: bool = False

    def __str__(self) -> str:
        return f"!{self.pattern}" if self.is_exception else self.pattern

    def matches(self, name: str) -> bool:
        return bool(_compile(self.pattern, "").fullmatch(name))

    def covers(self, name: str) -> bool:
        """Return whether the rule matches a path or one of its parents."""
        return bool(_compile(self.pattern, "(?:/.*)?").fullmatch(name))


def escape(name: str) -> str:
    """Return the pattern that matches only this path."""
    # Docker strips each line, but a character class protects a space.
    return re.sub(r"^ | $", "[ ]", SPECIAL.sub(r"\\\g<0>", name))


@cache
def _compile(pattern: str, suffix: str) -> re.Pattern[str]:
    *directories, last = pattern.split("/")
    parts = ["(?:.*/)?" if part == "**" else f"{_to_regex(part)}/" for part in directories]
    try:
        return re.compile("".join([*parts, ".*" if last == "**" else _to_regex(last), suffix]))
    except re.error:
        return re.compile("(?!)")  # For example, a range may be reversed.


def _to_regex(segment: str) -> str:
    def convert(token: str) -> str:
        if token[0] == "[" and len(token) > 1:
            return f"(?!/){token}"
        wildcards = {"*": "[^/]*", "**": ".*", "?": "[^/]"}
        return wildcards.get(token) or re.escape(token[-1])

    return "".join(map(convert, TOKEN.findall(segment)))


# -- Docker ----------------------------------------------------------------------------------------


def parse_docker(lines: Iterable[str]) -> list[Rule]:
    rules = []
    for line in lines:
        if (text := line.strip()) and not line.startswith("#"):
            pattern = os.path.normpath(text.removeprefix("!").strip()).lstrip("/")
            rules.append(Rule(pattern, text.startswith("!")))
    return rules


def docker_excludes(rules: list[Rule], name: str) -> bool:
    return next((not rule.is_exception for rule in reversed(rules) if rule.covers(name)), False)


def old_docker_excludes(rules: list[Rule], name: str) -> bool:
    """Return whether Docker 20.10, which Debian 12 has, excludes a file."""
    *directories, _ = accumulate(name.split("/"), lambda parent, part: f"{parent}/{part}")
    exceptions = [f"{rule.pattern}/" for rule in rules if rule.is_exception]
    return _old_docker_matches(rules, name) or any(
        _old_docker_matches(rules, directory)
        and not any(pattern.startswith(f"{directory}/") for pattern in exceptions)
        for directory in directories
    )


def _old_docker_matches(rules: list[Rule], name: str) -> bool:
    parts = name.split("/")
    for rule in reversed(rules):
        if rule.matches(name) or rule.matches("/".join(parts[: rule.pattern.count("/") + 1])):
            return not rule.is_exception
    return False


# -- Git -------------------------------------------------------------------------------------------


def split_lines(text: str) -> list[str]:
    """Split only where Git and Docker do. `str.splitlines()` also splits at other characters."""
    return re.split(r"\r?\n", text.removesuffix("\n").removesuffix("\r")) if text else []


def read_lines(path: Path) -> list[str]:
    """Return the lines as Git reads them. Bytes that are not UTF-8 match those in a file's name."""
    with suppress(OSError):
        return split_lines(path.read_bytes().decode("utf-8-sig", "surrogateescape"))
    return []


def parse_git(lines: Iterable[str], directory: str = "") -> list[Rule]:
    """Return the rules of the file in `directory`, which is "" or ends with a slash."""
    rules = []
    for line in lines:
        text = re.sub(r"(?<!\\) +$", "", line)
        name = text.removeprefix("!").removesuffix("/")
        if line.startswith("#") or not _is_valid(name):
            continue
        segments = name.removeprefix("/").split("/") if "/" in name else ["**", name]
        pattern = "/".join([*map(escape, directory.split("/")[:-1]), *map(_translate, segments)])
        rules.append(Rule(pattern, text.startswith("!"), text.endswith("/")))
    return rules


def _is_valid(name: str) -> bool:
    """Return False for what matches nothing in Git, but would be an error or a match in Docker."""
    segments = name.removeprefix("/").split("/")
    tokens = {token for segment in segments for token in TOKEN.findall(segment)}
    is_complete = tokens.isdisjoint({"[", "\\"}) and {"", ".", ".."}.isdisjoint(segments)
    return is_complete and name.isprintable()


def _translate(segment: str) -> str:
    def convert(token: str) -> str:
        if token[0] in "*?":
            return token[0]
        if token[0] != "[":
            return SPECIAL.sub(r"\\\g<0>", token[-1])
        negation, members = ("^", token[2:-1]) if token[1] in "!^" else ("", token[1:-1])
        return f"[{negation}{CLASS_MEMBER.sub(_translate_member, members)}]"

    if re.fullmatch(r"\*\*+", segment):
        return "**"
    return re.sub(r"^ | $", "[ ]", "".join(map(convert, TOKEN.findall(segment))))


def _translate_member(match: re.Match[str]) -> str:
    """Docker has no named classes, and rejects a hyphen that is not part of a range."""
    if match["name"]:
        return NAMED_CLASSES.get(match["name"], " -~")
    return f"\\{match['sign']}" if match["sign"] else match[0].removeprefix("\\")


def git_ignores(rules: list[Rule], name: str, *, is_directory: bool) -> bool:
    """Return whether the rules ignore a path whose parents they do not ignore."""
    for rule in reversed(rules):
        if (is_directory or not rule.is_for_directories) and rule.matches(name):
            return not rule.is_exception
    return False


def find_ignored_parent(rules: list[Rule], name: str) -> str | None:
    """Return the outermost directory on the way to a path that the rules ignore."""
    parents = [parent.as_posix() for parent in reversed(Path(name).parents[:-1])]
    return next((item for item in parents if git_ignores(rules, item, is_directory=True)), None)


def move_into(rule: Rule, directories: Iterable[str]) -> list[Rule]:
    """Return what a rule of a parent directory means from within a subdirectory."""
    patterns = [rule.pattern]
    for name in directories:
        patterns = [rest for pattern in patterns for rest in _descend(pattern, name)]
    return [rule._replace(pattern=pattern) for pattern in dict.fromkeys(patterns)]


def _descend(pattern: str, name: str) -> Iterator[str]:
    first, _, rest = pattern.partition("/")
    if first == "**":
        yield pattern
        if rest:
            yield from _descend(rest, name)
    elif rest and Rule(first).matches(name):
        yield rest


def may_overlap(first: Rule, second: Rule) -> bool:
    """Return False only if no path can match both rules."""
    names = [rule.pattern.rpartition("/")[2] for rule in (first, second)]
    tokens = [TOKEN.findall(name) for name in names]
    for this, other in ((0, 1), (1, 0)):
        if all(map(_is_literal, tokens[this])):
            return Rule(names[other]).matches("".join(token[-1] for token in tokens[this]))
    for step in (1, -1):  # Compare the literal beginnings, and then the literal ends.
        ends = [takewhile(_is_literal, items[::step]) for items in tokens]
        if any(left != right for left, right in zip(*ends, strict=False)):
            return False
    return True


def _is_literal(token: str) -> bool:
    return token[0] not in "*?["


def walk_as_git(
    root: Path,
    rules: list[Rule],
    is_skipped: Callable[[Path], bool],
    read: Callable[[Path], list[str]] = read_lines,
) -> list[Path]:
    """Return the outermost ignored paths, and append the rules that were found to `rules`."""
    ignored = []
    for parent, directories, files in os.walk(root):
        prefix = "".join(f"{part}/" for part in Path(parent).relative_to(root).parts)
        rules += parse_git(read(Path(parent, GITIGNORE)), prefix)
        subdirectories = set(directories)
        directories.clear()
        for name in sorted([*subdirectories, *files]):
            is_directory = name in subdirectories
            if is_directory and is_skipped(Path(parent, name)):
                continue
            if git_ignores(rules, prefix + name, is_directory=is_directory):
                ignored.append(Path(parent, name))
            elif is_directory:
                directories.append(name)
    return ignored
