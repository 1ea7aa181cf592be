"""Name the files that the site uses, but that a release would not have because Git ignores them.

Such a file is not uploaded by default, because it may hold secrets or be out of date. The deploy
stops only if the site cannot work without the file.

If the site has build commands, the report waits until they have run, and omits what they produced.
A generated directory counts as one item, because the names of its files may change with each build.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from fnmatch import fnmatch
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from django.conf import settings

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import build_commands
from raftdjango.hosting.deploy.used_files import UsedFiles
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Release
    from raftdjango.hosting.deploy.source import Checkout
    from raftdjango.hosting.deploy.used_files import Use

ITEMS_SHOWN_MAX = 20


class Missing(NamedTuple):
    """A file or directory that is not uploaded. Paths are relative to manage.py."""

    name: str
    purpose: str
    is_required: bool
    alternatives: list[str]


def find(
    checkout: Checkout, config: Config, uploaded: Sequence[Path], warn: Callable[[str], None]
) -> list[Missing]:
    """Return what the project uses, apart from the uploaded files and `OPTIONAL_FILES`."""

    def relative(path: Path) -> str:
        return os.path.relpath(path, checkout.project_directory)

    upload = _Upload(checkout, uploaded)
    try:
        uses = upload.omitted()
    except Exception as error:  # The project's finders and loaders may work only on the machines.
        warn(f"The deploy cannot tell whether the site uses files that Git ignores: {error!r}")
        return []
    missing: dict[str, Missing] = {}
    for use in uses:
        if _is_optional(relative(use.path), config.optional_files):
            continue
        name = relative(upload.generated_directory(use) or use.path)
        purpose = use.purpose if use.path.exists() else f"{use.purpose}; not on this computer"
        alternatives = [relative(path.resolve()) for path in use.alternatives]
        missing.setdefault(name, Missing(name, purpose, use.is_required, alternatives))
    return sorted(missing.values())


def _is_optional(name: str, patterns: Sequence[str]) -> bool:
    return any(
        fnmatch(name, pattern) or fnmatch(name, f"{pattern}/*")
        for pattern in map(os.path.normpath, patterns)
    )


class _Upload:
    """Compares the uploaded files with the files that the project uses."""

    def __init__(self, checkout: Checkout, paths: Sequence[Path]) -> None:
        self._checkout = checkout
        self._used = UsedFiles(checkout.root)
        self._paths = set(paths)
        # A placeholder such as .gitkeep does not make a directory part of the source code.
        self._directories = {
            parent for path in paths if not path.name.startswith(".") for parent in path.parents
        }
        roots = [
            Path(root).resolve() for root in (settings.STATIC_ROOT, settings.MEDIA_ROOT) if root
        ]
        self._outputs = set(roots) - self._directories

    def omitted(self) -> list[Use]:
        """Return the uses of the paths that are not uploaded because Git ignores them."""
        uses = [
            use._replace(path=path) for use in self._used if (path := self._omitted_path(use.path))
        ]
        absent = {use: _example_file(use) for use in uses if not use.path.exists()}
        ignored = self._checkout.ignored(absent.values())
        unrelated = {use for use in absent if absent[use] not in ignored}
        # A broad pattern such as dist/ matches in every app, but one location is enough to report.
        unique: dict[object, Use] = {}
        for use in uses:
            if use not in unrelated:
                unique.setdefault(use.alternatives or use.path, use)
        return list(unique.values())

    def _is_uploaded(self, path: Path) -> bool:
        """Recognize the usual case quickly, because examining a path and its parents is slow."""
        return path in self._paths and os.path.realpath(path) == str(path)

    def _omitted_path(self, path: Path) -> Path | None:
        """Return the file, or a link on the way to the file, that the release would not have."""
        if self._is_uploaded(path) or not self._used.owns(path):
            return None
        links = [
            link.parent.resolve() / link.name for link in (path, *path.parents) if link.is_symlink()
        ]
        for step in (*links, Path(os.path.realpath(path))):
            is_source = self._checkout.root in step.parents and self._outputs.isdisjoint(
                step.parents
            )
            if is_source and step not in self._paths and step not in self._directories:
                return step
        return None

    def generated_directory(self, use: Use) -> Path | None:
        """Return the outermost directory of a listed file from which nothing is uploaded."""
        if use.source is None:
            return None
        source = use.source.resolve()
        parents = [parent for parent in reversed(use.path.parents) if parent.is_relative_to(source)]
        return next((parent for parent in parents if parent not in self._directories), None)


def _example_file(use: Use) -> Path:
    # Git cannot tell that a nonexistent path is a directory, so a pattern like dist/ would miss it.
    is_directory = use.source and use.source.resolve() == use.path
    return use.path / "file" if is_directory else use.path


@contextmanager
def named_on_failure(missing: list[Missing], warn: Callable[[str], None]) -> Iterator[None]:
    """Name the items if the build fails, because one of them may be the cause."""
    try:
        yield
    except OperationAborted:
        if missing:
            names = ", ".join(item.name for item in missing[:ITEMS_SHOWN_MAX])
            warn(
                f"These paths were not uploaded, because Git ignores them: {names}. If the build "
                "needs a path that it does not produce, add that path to DEPLOY['INCLUDE']."
            )
        raise


def after_build(
    missing: list[Missing], machines: Sequence[Machine], release_by_node: Mapping[str, Release]
) -> list[Missing]:
    """Return the items that the build commands have not produced on every machine."""
    if not missing:
        return []
    names = sorted({name for item in missing for name in (item.name, *item.alternatives)})

    def find_built(machine: Machine) -> set[str]:
        return set(machine.call(build_commands.find_built, release_by_node[machine.node], names))

    built = set.intersection(*on_each(machines, find_built).values())
    return [item for item in missing if built.isdisjoint([item.name, *item.alternatives])]


def report(missing: list[Missing], warn: Callable[[str], None], *, is_strict: bool) -> None:
    """Warn about the items. If `is_strict`, raise `OperationAborted` for a required item."""
    if is_strict and any(item.is_required for item in missing):
        raise OperationAborted(f"{describe(missing)}\nThe site was not changed.")
    if missing:
        warn(describe(missing))


def describe(missing: list[Missing]) -> str:
    """Return a message that lists the items, and says how to deploy them."""
    paths = {Path(item.name) for item in missing}
    items = [item for item in missing if paths.isdisjoint(Path(item.name).parents)]
    items.sort(key=lambda item: not item.is_required)
    lines = ["The site uses these paths, but they are not uploaded because Git ignores them:"]
    lines += [f"    {item.name} ({item.purpose})" for item in items[:ITEMS_SHOWN_MAX]]
    if len(items) > ITEMS_SHOWN_MAX:
        lines.append(f"    and {len(items) - ITEMS_SHOWN_MAX} more")
    return "\n".join([*lines, *_advice({path.suffix for path in paths})])


def _advice(suffixes: set[str]) -> list[str]:
    lines = []
    if ".mo" in suffixes:
        lines.append("To compile translations, add 'manage.py compilemessages' to DEPLOY['BUILD'].")
    if suffixes - {".mo"}:
        lines.append(
            "To upload a path from this computer, build it if necessary and add it to "
            "DEPLOY['INCLUDE']. To build it on the machines, add the command to DEPLOY['BUILD']."
        )
    return [*lines, "If production does not need a path, add it to DEPLOY['OPTIONAL_FILES']."]
