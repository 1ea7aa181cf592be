"""Keeps local data out of container images, and names the edits that a Dockerfile needs.

`utils/files/ignore_rules.py` explains how Docker's ignore file differs from Git's.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.dockerignore import GitBlock
from raftdjango.init.local_data import COMMENT, escape
from raftdjango.init.repository import is_tracked
from raftdjango.init.text import Edit
from raftdjango.ops.user_files import decode_for_git_or_docker
from raftdjango.utils.files.ignore_rules import DOCKER_IGNORE_FILES as IGNORE_FILES
from raftdjango.utils.files.ignore_rules import docker_excludes, parse_docker

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.init.dockerignore import Needs
    from raftdjango.init.local_data import LocalData
    from raftdjango.init.project import Project
    from raftdjango.init.repository import Repository
    from raftdjango.utils.files.ignore_rules import Rule

DOCKERFILE = re.compile(r"(Docker|Container)file([._-].+)?|.+\.[Dd]ockerfile")
PRIVATE_FILES = (".git", "**/*.env")
COPY = re.compile(r"^\s*(?:COPY|ADD)\s+(?!.*--from)(.*)\s\S+\s*$", re.MULTILINE | re.IGNORECASE)
NAMES_SHOWN_MAX = 12
INSTALLER = re.compile(rb"\b(pip3?|uv|poetry|pdm|pipenv)\b")


class DockerFiles:
    """The files with which a project builds its images."""

    def __init__(
        self, project: Project, repository: Repository, *, for_production: bool = False
    ) -> None:
        """`for_production` says whether the site runs in containers."""
        self._project = project
        self._repository = repository
        self._for_production = for_production
        self.new_context: Path | None = None
        """The directory of the Dockerfile that init writes, if it writes one."""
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

    def edits(self, data: LocalData, wheels: list[Path]) -> Iterator[Edit]:
        for path in self._ignore_files():
            patterns = [_translate(pattern) for pattern in data.patterns(path.parent)]
            if self.new_context:
                patterns += _developer_files(self.new_context)
            elif self._for_production and not path.exists():
                patterns += self._private_patterns(path.parent)
            if edit := _edit_ignore_file(path, patterns, wheels):
                yield edit

    def exclude_ignored_files(self, edits: dict[Path, Edit], needs: Needs) -> list[str]:
        """Add Git's rules to the planned ignore files, and return notes about their effect."""
        notes = []
        contexts = {path: path.parent for path in self._ignore_files()}
        if len(self._contexts) == 1:  # Otherwise, only the build command knows the context.
            contexts |= dict.fromkeys(self._dockerfile_ignore_files(), self._contexts[0])
        for path, context in contexts.items():
            block = GitBlock(self._repository, context, edits)
            inputs = [*needs.inputs, *(context / name for name in self._copied_names())]
            before = edits.get(path) or Edit.of(path)
            edit = block.apply(before, needs._replace(inputs=inputs))
            if edit != before:
                edits[path] = edit
                notes.append(self._describe_block(block, edit))
        return notes

    def _copied_names(self) -> Iterator[str]:
        for path in self.dockerfiles:
            for sources in COPY.findall(decode_for_git_or_docker(path.read_bytes(), path)):
                names = (word.strip('[",/') for word in sources.split())
                yield from filter(re.compile(r"[\w.][\w./-]*").fullmatch, names)

    def _describe_block(self, block: GitBlock, edit: Edit) -> str:
        before = parse_docker(Edit.of(edit.path).lines())
        after = parse_docker(edit.lines())
        omitted = [
            name
            for name in block.ignored
            if docker_excludes(after, name) and not docker_excludes(before, name)
            if "__pycache__" not in name
        ]
        text = f"{self._project.relative(edit.path)} now excludes the files that Git ignores"
        text += f", such as {', '.join(omitted[:NAMES_SHOWN_MAX])}." if omitted else "."
        if block.needed:
            text += f" The image keeps these, because it needs them: {', '.join(block.needed)}."
        return (
            f"{text} If the site needs another ignored file, add it to "
            "RAFTDJANGO['DEPLOY']['INCLUDE'], and run init again."
        )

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
        if self.new_context:
            return _ignore_files_of(self.new_context)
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
        for path in self._dockerfile_ignore_files():
            yield (
                f"Docker reads {relative(path)} instead of .dockerignore. Make sure that it has "
                "all of the new lines, or the image may contain your development data."
            )

    def _dockerfile_ignore_files(self) -> list[Path]:
        paths = (path.with_name(f"{path.name}.dockerignore") for path in self.dockerfiles)
        return list(filter(Path.exists, paths))


def _edit_ignore_file(path: Path, patterns: list[str], wheels: list[Path]) -> Edit | None:
    edit = Edit.of(path)
    existing = {line.strip(" /") for line in edit.lines()}
    rules = parse_docker(edit.lines())
    if missing := [pattern for pattern in patterns if pattern not in existing]:
        edit = edit.append([COMMENT, *missing])
    if exceptions := list(_exceptions(path.parent, wheels, rules)):
        edit = edit.append(["# The requirements refer to these wheels.", *exceptions])
    return edit if missing or exceptions else None


def _ignore_files_of(context: Path) -> list[Path]:
    docker, podman = (context / name for name in IGNORE_FILES)
    return [docker, podman] if podman.exists() else [docker]


def is_env_file(path: Path) -> bool:
    return path.name.endswith(".env")


def _unlisted_private_files(ignore_file: Path) -> list[str]:
    rules = parse_docker(Edit.of(ignore_file).lines())
    return [name for name in (".git", ".env") if not docker_excludes(rules, name)]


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


def _exceptions(context: Path, wheels: list[Path], rules: list[Rule]) -> Iterator[str]:
    for wheel in wheels:
        if context not in wheel.parents:
            continue
        path = wheel.relative_to(context)
        if docker_excludes(rules, path.as_posix()):
            yield f"!{escape(path.parent.as_posix())}/{path.name.partition('-')[0]}-*.whl"
