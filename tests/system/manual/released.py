"""The lists of the names that the manual of the last release shows.

To write the lists for a release, run `python -m tests.system.manual.released`. They don't change
until the next release. A listed name may leave the code only if the changelog has an upgrade step.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from raftdjango import __version__
from tests import ROOT

HERE = Path(__file__).resolve().parent
SIGNATURE = re.compile(r"(\.?\w+)(\(.*\))?")
HEADER = """\
# What the manual of {version} shows. Don't edit this file: released.py writes it at each release.
# To remove one of these names from the code, name it under "To upgrade" in the changelog.
"""

Names = dict[str, str]
"""Maps each "name" and "Class.member" of a module to its signature, or to "" if it has none."""


def parse(spellings: list[str]) -> Names:
    """Read names such as `Class(a, b=1)`, each followed by its `.attribute` and `.method(c)`."""
    names = {}
    owner = ""
    for spelling in spellings:
        match = SIGNATURE.fullmatch(spelling)
        assert match, spelling
        name, signature = match.groups(default="")
        if name.startswith("."):
            name = owner + name
        else:
            owner = name
        names[name] = signature
    return names


def members_of(owner: str, names: Names) -> Names:
    prefix = f"{owner}."
    return {name.removeprefix(prefix): names[name] for name in names if name.startswith(prefix)}


def read_page(root: Path) -> dict[str, Names]:
    """Return each module's documented names and their members.

    The page's tables list the names in the first column, and the members in the second.
    """
    parts = re.split(r"^## `(.+)`$", (root / "docs/ref/api.md").read_text(), flags=re.MULTILINE)
    modules = {}
    for module, text in zip(parts[1::2], parts[2::2], strict=True):
        spellings: list[str] = []
        for first, second in re.findall(r"^\|(.*?)\| (.+) \|$", text, re.MULTILINE):
            spellings += re.findall(r"`([^`]+)`", first)
            spellings += [
                spelling for spelling in re.findall(r"`([^`]+)`", second) if spelling[0] == "."
            ]
            if protocol := re.match(r"(?:Implements|Extends) `(\w+)`", second):
                inherited = members_of(protocol[1], parse(spellings))
                spellings += [f".{name}{signature}" for name, signature in inherited.items()]
        modules[module] = parse(spellings)
    return modules


def output_of(root: Path, program: str, *arguments: str) -> str:
    result = subprocess.run(
        [sys.executable, root / HERE.relative_to(ROOT) / program, *arguments],
        env={**os.environ, "PYTHONPATH": str(root)},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def api_lines(root: Path) -> list[str]:
    """Return a line with the module and the signature of each name on the API page."""
    return [
        f"{module} {name}{signature}"
        for module, names in read_page(root).items()
        for name, signature in names.items()
    ]


def names_in(line: str) -> list[str]:
    """Return the names in a line of describe_interface.py, from the widest to the narrowest.

    For an option, these are the program, the program with its subcommand, and the option.
    """
    kind, *words = line.split()
    if kind == "route":
        return [words[-1].replace("*", "<group>", 1).replace("*", "<lane>")]
    if kind != "command":
        return [words[0]]
    command = re.split(r" (?:-|ARGUMENT)", " ".join(words))[0]
    return [words[0], command, *(word for word in words if word.startswith("-"))]


def mentions(text: str, name: str) -> bool:
    return bool(re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", text))


def interface_lines(root: Path) -> list[str]:
    """Return the lines of describe_interface.py whose names are all in the users' manual."""
    pages = [page for page in (root / "docs").rglob("*.md") if page.parent.name != "internals"]
    manual = "\n".join(page.read_text() for page in pages)
    lines = output_of(root, "describe_interface.py").splitlines()
    words = {line: " ".join(names_in(line)).split() for line in lines}
    shown = {word for word in set().union(*words.values()) if mentions(manual, word)}
    shown.discard(
        "raftcutover"
    )  # The manual mentions this command only to say that it is internal.
    return [line for line in lines if shown.issuperset(words[line])]


LISTS = {"released_api.txt": api_lines, "released_interface.txt": interface_lines}


def read_list(file: str) -> list[str]:
    return [line for line in (HERE / file).read_text().splitlines() if not line.startswith("#")]


def upgrade_steps(changelog: str) -> str:
    """Return the code spans under "To upgrade" in the changelog's newest section."""
    section = re.split(r"^## ", changelog, flags=re.MULTILINE)[1]
    steps = section.partition("**To upgrade**\n")[2]
    steps = re.split(r"^\*\*[^*]+\*\*$", steps, flags=re.MULTILINE)[0]
    return "\n".join(re.findall(r"`([^`]+)`", steps))


if __name__ == "__main__":
    for file, find_lines in LISTS.items():
        lines = "".join(f"{line}\n" for line in find_lines(ROOT))
        (HERE / file).write_text(HEADER.format(version=__version__) + lines)
