"""Keeps local data out of container images, and names the edits that a Dockerfile needs.

Unlike Git, Docker reads one ignore file, and matches each pattern only from the root of the build
context. An exception also applies inside an excluded directory.
"""

from __future__ import annotations

import re
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.local_data import COMMENT, escape
from raftdjango.init.repository import is_tracked
from raftdjango.init.text import Edit

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.init.local_data import LocalData
    from raftdjango.init.project import Project
    from raftdjango.init.repository import Repository

DOCKERFILE = re.compile(r"(Docker|Container)file([._-].+)?|.+\.[Dd]ockerfile")
IGNORE_FILES = (".dockerignore", ".containerignore")
PRIVATE_FILES = (".git", "**/*.env")
INSTALLER = re.compile(rb"\b(pip3?|uv|poetry|pdm|pipenv)\b")


class DockerFiles:
    """The files with which a project builds its images."""

    def __init__(
        self, project: Project, repository: Repository, *, for_production: bool = False
    ) -> None:
        """`for_production` says whether this run sets up the site to run in containers."""
        self._project = project
        self._for_production = for_production
        files = repository.files()
        directories = [project.working_directory, *project.working_directory.parents]
        self._contexts = [path for path in directories if path.is_relative_to(repository.root)]
        # Skip the images of other services, such as a database or a proxy.
        self.dockerfiles = [
            path for path in files if _is_dockerfile(path) and INSTALLER.search(path.read_bytes())
        ]
        # The project's own image may rely on a committed file, so that file is not excluded.
        self.kept_env_files = [
            path for path in files if self.dockerfiles and is_env_file(path) and is_tracked(path)
        ]

    def edits(
        self, data: LocalData, wheels: list[Path], new_context: Path | None = None
    ) -> Iterator[Edit]:
        """`new_context` is the directory of the Dockerfile that init writes, if it writes one."""
        for path in [new_context / IGNORE_FILES[0]] if new_context else self._ignore_files():
            patterns = [_translate(pattern) for pattern in data.patterns(path.parent)]
            if new_context:
                patterns += _developer_files(new_context)
            elif self._for_production and not path.exists():
                patterns += self._private_patterns(path.parent)
            if edit := _edit_ignore_file(path, patterns, wheels):
                yield edit

    def _private_patterns(self, context: Path) -> list[str]:
        kept = [
            path.relative_to(context) for path in self.kept_env_files if context in path.parents
        ]
        return [*PRIVATE_FILES, *(f"!{escape(path.as_posix())}" for path in kept)]

    def _notes_about_private_files(self) -> Iterator[str]:
        for path in self._ignore_files():
            name = self._project.relative(path)
            if not path.exists():
                yield (
                    f"The new {name} changes your image: it excludes .git, and any .env or *.env "
                    "file that Git does not track, because these files may contain secrets. Give "
                    "their variables to each container instead. If your build needs one of the "
                    "files, for example to read its version from Git, remove that line."
                )
            elif missing := _unlisted_private_files(path):
                yield (
                    f"{name} does not list {' or '.join(missing)}, so your image may contain "
                    "secrets. Exclude these files unless the image needs them."
                )

    def _ignore_files(self) -> list[Path]:
        candidates = [context / name for context in self._contexts for name in IGNORE_FILES]
        paths = [path for path in candidates if path.is_file()]
        if paths or not self.dockerfiles:
            return paths
        # The build command chooses the context, which may be any directory that has the project.
        return [context / IGNORE_FILES[0] for context in self._contexts]

    def notes(self) -> Iterator[str]:
        relative = self._project.relative
        if self.dockerfiles:
            yield (
                f"Check {', '.join(map(relative, self.dockerfiles))}: the requirements now refer "
                "to the directory 'vendor'. If an image installs them before it copies the "
                "project, add 'COPY vendor ./vendor' directly above that RUN instruction, with a "
                "source path that is relative to the build context."
            )
            if self._for_production:
                yield from self._notes_about_private_files()
        for path in self.dockerfiles:
            own_file = path.with_name(f"{path.name}.dockerignore")
            if own_file.exists():
                yield (
                    f"Docker reads {relative(own_file)} instead of .dockerignore. Copy the new "
                    "lines into that file, or the image may contain your development data."
                )


def _edit_ignore_file(path: Path, patterns: list[str], wheels: list[Path]) -> Edit | None:
    edit = Edit.of(path)
    existing = {line.strip(" /") for line in edit.lines()}
    if missing := [pattern for pattern in patterns if pattern not in existing]:
        edit = edit.append([COMMENT, *missing])
    if exceptions := list(_exceptions(path.parent, wheels, existing)):
        edit = edit.append(["# The requirements refer to these wheels.", *exceptions])
    return edit if missing or exceptions else None


def is_env_file(path: Path) -> bool:
    return path.name.endswith(".env")


def _unlisted_private_files(ignore_file: Path) -> list[str]:
    patterns = [line.strip(" /") for line in Edit.of(ignore_file).lines()]
    return [
        name
        for name in (".git", ".env")
        if not any(_may_exclude(pattern, Path(name)) for pattern in patterns)
    ]


def _developer_files(context: Path) -> list[str]:
    patterns = [*PRIVATE_FILES, "**/.venv", "**/__pycache__", "**/node_modules"]
    virtualenv = Path(sys.prefix).resolve()
    if context in virtualenv.parents and virtualenv.name != ".venv":
        patterns.append(escape(virtualenv.relative_to(context).as_posix()))
    return patterns


def _is_dockerfile(path: Path) -> bool:
    has_name = DOCKERFILE.fullmatch(path.name) and path.suffix not in IGNORE_FILES
    return bool(has_name) and path.is_file()


def _translate(git_pattern: str) -> str:
    return git_pattern.strip("/") if git_pattern.startswith("/") else f"**/{git_pattern}"


def _exceptions(context: Path, wheels: list[Path], existing: set[str]) -> Iterator[str]:
    for wheel in wheels:
        if context not in wheel.parents:
            continue
        path = wheel.relative_to(context)
        exception = f"!{escape(path.parent.as_posix())}/{path.name.partition('-')[0]}-*.whl"
        if exception not in existing and any(_may_exclude(line, path) for line in existing):
            yield exception


def _may_exclude(pattern: str, path: Path) -> bool:
    """Match more paths than Docker does, because an unnecessary exception is harmless."""
    pattern = pattern.removeprefix("./").replace("**/", "*")
    return any(fnmatchcase(part.as_posix(), pattern) for part in [path, *path.parents[:-1]])
