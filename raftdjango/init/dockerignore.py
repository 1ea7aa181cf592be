"""Maintains the block of `.dockerignore` that keeps the files that Git ignores out of an image.

The block is Git's rules in Docker's syntax, so it also covers files that don't exist yet. No
translation is exact, so the result is compared with what Git says about the present files, and any
difference gets a line of its own. A container names the files that still slip through.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.init.text import Edit
from raftdjango.utils.files import ignore_rules
from raftdjango.utils.files.ignore_rules import (
    DOCKER_IGNORE_FILES,
    GITIGNORE,
    KEPT_COMMENT,
    Rule,
    docker_excludes,
    escape,
    find_ignored_parent,
    git_ignores,
    old_docker_excludes,
    parse_docker,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raftdjango.hosting.deploy.used_files import Use
    from raftdjango.init.repository import Repository

BEGIN = "# The files that Git ignores. Run 'raftdjango init' again after you change those rules."
BUILT_COMMENT = "# It also keeps the built files that the site uses:"
END = "# End of the generated lines. Add your own exceptions below."
BUILD_OUTPUT = {
    *(".css", ".html", ".js", ".json", ".mjs", ".mo", ".py", ".wasm", ".webmanifest"),
    *(".avif", ".eot", ".gif", ".ico", ".jpg", ".png", ".svg", ".ttf", ".webp", ".woff", ".woff2"),
}
"""A file of another type, such as a dump, is not kept merely because it is among static files."""


class Needs(NamedTuple):
    """What an image must keep even if Git ignores it."""

    included: Sequence[Path] = ()
    """The paths in `DEPLOY["INCLUDE"]`, which are kept with all of their contents."""
    inputs: Sequence[Path] = ()
    """The paths without which the build fails."""
    used: Sequence[Use] = ()


class GitBlock:
    """The block for one build context."""

    def __init__(self, repository: Repository, context: Path, edits: Mapping[Path, Edit]) -> None:
        """`edits` are the planned edits, which may change Git's rules."""
        self._context = context
        self._edits = edits
        self._rules = list(self._read_outer_rules(repository))
        ignore_rules.walk_as_git(context, self._rules, _is_skipped, self._read)
        self._committed = self._names(repository.files_with_submodules())
        self.ignored = sorted(set(self._expand(repository.ignored_entries())))
        """The outermost existing paths that Git ignores."""
        self.needed: list[str] = []
        """The patterns of the ignored files that the image keeps."""

    def _read(self, path: Path) -> list[str]:
        with suppress(OSError):  # Git skips such a file too.
            return (self._edits.get(path) or Edit.of(path)).lines()
        return []

    def _read_outer_rules(self, repository: Repository) -> Iterator[Rule]:
        files = [(path, repository.root) for path in repository.personal_ignore_files()]
        parents = [path for path in self._context.parents if path.is_relative_to(repository.root)]
        files += [(parent / GITIGNORE, parent) for parent in reversed(parents)]
        for path, directory in files:
            for rule in ignore_rules.parse_git(self._read(path)):
                yield from ignore_rules.move_into(rule, self._context.relative_to(directory).parts)

    def _names(self, paths: Iterable[Path]) -> list[str]:
        inside = (path for path in paths if self._context in path.parents)
        return [path.relative_to(self._context).as_posix() for path in inside]

    def _expand(self, paths: Iterable[Path]) -> Iterator[str]:
        """Git also lists a directory that no rule matches, if all of its files are ignored."""
        for name in self._names(paths):
            path = self._context / name
            if _is_directory(path) and not self._is_ignored(name, is_directory=True):
                yield from self._expand(path.iterdir())
            else:
                yield name

    def _is_ignored(self, name: str, *, is_directory: bool = False) -> bool:
        if find_ignored_parent(self._rules, name):
            return True
        return git_ignores(self._rules, name, is_directory=is_directory)

    def apply(self, edit: Edit, needs: Needs) -> Edit:
        """Return the edit with a current block."""
        above, below = _split(edit.lines())
        own = parse_docker(above)
        rules = _in_docker_order(self._rules)
        rules += self._find_leaks(own, rules)
        if docker_excludes(own, ".git") and any(rule.is_exception for rule in rules):
            rules.append(Rule(".git"))  # Otherwise, `!config` would admit `.git/config`.
        requested = set(self._find_requested(own, needs))
        output = {*self._find_output(own, needs), *self._find_unbuilt_output(edit.lines())}
        self.needed = sorted(requested | output)
        kept = [Rule(pattern, is_exception=True) for pattern in sorted(requested)]
        built = [Rule(pattern, is_exception=True) for pattern in sorted(output)]
        rules += self._find_entered([*own, *rules, *kept, *built, *parse_docker(below)])
        kept += self._find_losses(own, [*own, *rules, *kept, *built])
        built += self._find_strays(built, kept)
        block = [BEGIN, *map(str, rules), KEPT_COMMENT, *map(str, kept)]
        block += [BUILT_COMMENT, *map(str, built), END] if built else [END]
        if edit.lines() == [*above, *block, *below]:
            return edit
        if BEGIN not in edit.lines():
            return edit.append(block)
        return replace(edit, new=edit.new[:0]).append([*above, *block, *below])

    def _find_leaks(self, own: list[Rule], rules: list[Rule]) -> list[Rule]:
        """Exclude what an exception admits in Docker, although it would not in Git."""
        combined = [*own, *rules]
        exceptions = [rule for rule in rules if rule.is_exception]
        leaks = [name for name in self.ignored if self._is_leaking(name, combined, exceptions)]
        leaks += [
            name
            for name in self._committed
            if docker_excludes(own, name) and not docker_excludes(combined, name)
        ]
        return [Rule(escape(name)) for name in leaks]

    def _is_leaking(self, name: str, rules: list[Rule], exceptions: list[Rule]) -> bool:
        path = self._context / name
        if not _is_directory(path):
            return not docker_excludes(rules, name)
        files = self._names(path.rglob("*")) if exceptions else []
        candidates = (file for file in files if any(rule.covers(file) for rule in exceptions))
        return not all(docker_excludes(rules, file) for file in (name, *candidates))

    def _find_entered(self, rules: list[Rule]) -> list[Rule]:
        """Spell out each ignored directory that contains a file which the image keeps.

        Otherwise, `**/keys` and `!keys/.gitkeep` would make Docker 20.10 copy all of `keys`.
        """
        kept = [re.sub(r"\\(.)", r"\1", rule.pattern) for rule in rules if rule.is_exception]
        directories = {name.rpartition("/")[0] for name in (*kept, *self._committed)}
        parents = {find_ignored_parent(self._rules, f"{name}/file") for name in directories if name}
        return [Rule(escape(name)) for name in sorted(filter(None, parents))]

    def _find_losses(self, own: list[Rule], rules: list[Rule]) -> Iterator[Rule]:
        """Keep the committed files that match a rule, and the rules that the container reads."""
        for name in self._committed:
            directory, _, file = name.rpartition("/")
            is_for_container = file in {GITIGNORE, *DOCKER_IGNORE_FILES}
            deciding_name = directory if is_for_container else name
            is_wanted = not deciding_name or not docker_excludes(own, deciding_name)
            if is_wanted and (docker_excludes(rules, name) or old_docker_excludes(rules, name)):
                yield Rule(escape(name), is_exception=True)

    def _find_requested(self, own: list[Rule], needs: Needs) -> Iterator[str]:
        yield from map(escape, self._names(needs.included))
        yield from map(escape, filter(self._is_ignored_path, self._names(needs.inputs)))
        # An exception such as `!src` selects the code, and only one such as `!dist` overrides Git.
        for rule in own:
            name = rule.pattern.removesuffix("/**").removesuffix("/*")
            if rule.is_exception and not name.startswith("*") and self._is_ignored_path(name):
                yield rule.pattern

    def _find_output(self, own: list[Rule], needs: Needs) -> Iterator[str]:
        committed = set(self._committed)
        for use in needs.used:
            for name in self._names([use.path]):
                if name not in committed and not docker_excludes(own, name):
                    yield from self._patterns_for_output(name, use)

    def _find_unbuilt_output(self, lines: list[str]) -> Iterator[str]:
        """Keep the earlier exceptions for files that were not built here, as in a fresh clone."""
        section = "\n".join(lines).partition(BUILT_COMMENT)[2].partition(END)[0]
        for rule in parse_docker(section.splitlines()):
            names = set(self._names(self._list_files(rule)))
            if rule.is_exception and names.issubset(self._committed):
                yield rule.pattern

    def _find_strays(self, built: list[Rule], kept: list[Rule]) -> list[Rule]:
        """Exclude a file such as `dist/a.pem`, which Git would ignore outside a build's output."""
        paths = (path for rule in built for path in self._list_files(rule))
        others = {path for path in paths if path.suffix not in {*BUILD_OUTPUT, ".map"}}
        return [
            Rule(escape(name))
            for name in sorted(set(self._names(others)).difference(self._committed))
            if git_ignores(self._rules, name, is_directory=False)
            # A rule such as `dist/*` is about the whole directory.
            and not git_ignores(self._rules, f"{name.rpartition('/')[0]}/a.js", is_directory=False)
            and not any(rule.covers(name) for rule in kept)
        ]

    def _list_files(self, rule: Rule) -> Iterator[Path]:
        for path in self._context.glob(rule.pattern):
            yield from filter(Path.is_file, (path, *path.rglob("*")))

    def _is_ignored_path(self, name: str) -> bool:
        is_directory = not (self._context / name).is_file()
        return name in self.ignored or self._is_ignored(name, is_directory=is_directory)

    def _patterns_for_output(self, name: str, use: Use) -> list[str]:
        """Return a pattern that also fits the next build, whose file names may differ."""
        if not self._is_ignored(name, is_directory=use.path == use.source):
            return []
        if use.source:
            (source,) = self._names([use.source]) or [""]
            # A static directory that has not been built yet is its own source.
            if parent := find_ignored_parent(
                self._rules, f"{name}/file" if name == source else name
            ):
                return [escape(max(parent, source, key=len))]
        if use.path.suffix not in BUILD_OUTPUT:
            return []
        if use.path.suffix == ".mo":
            return [f"{escape(name.rsplit('/', 3)[0])}/*/LC_MESSAGES/*.mo"]
        if use.source:
            pattern = f"{escape(name.rpartition('/')[0])}/*{use.path.suffix}"
            # ManifestStaticFilesStorage fails if a file refers to a missing source map.
            return [pattern, f"{pattern}.map"] if Path(f"{use.path}.map").exists() else [pattern]
        return [escape(name)]


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_skipped(directory: Path) -> bool:
    return directory.name in {".git", "node_modules", "site-packages"}


def _split(lines: list[str]) -> tuple[list[str], list[str]]:
    """Return the lines above and below the block."""
    if BEGIN not in lines:
        return lines, []
    start = lines.index(BEGIN)
    rest = lines[start + 1 :]
    return lines[:start], rest[rest.index(END) + 1 :] if END in rest else rest


def _in_docker_order(rules: list[Rule]) -> list[Rule]:
    """Put a rule last unless Git lets an exception override it.

    Otherwise, `!config` would admit `config/a.key`, and `!*.example` would reach into `secrets`.
    """
    early: list[Rule] = []
    late: list[Rule] = []
    for index, rule in enumerate(rules):
        exceptions = (later for later in rules[index:] if later.is_exception)
        is_early = any(ignore_rules.may_overlap(rule, exception) for exception in exceptions)
        (early if is_early else late).append(rule._replace(is_for_directories=False))
    # Of two equal rules, only the later one can matter.
    return list(reversed(dict.fromkeys(reversed([*early, *late]))))
