"""Writes the Dockerfile and the Compose file of a site that runs in containers.

The image gets the minor version of Python in which `init` has checked the project, whatever
`.python-version` says. Each program is otherwise the latest release, which has the security fixes,
unless the project's own requirements would make the build fail with that release.
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from packaging.specifiers import InvalidSpecifier, SpecifierSet

from raftdjango.hosting.deploy.remote import poetry_lock
from raftdjango.init.child.loading import placeholder_for
from raftdjango.init.own_dockerfile import describe_edits
from raftdjango.init.text import Edit
from raftdjango.ops.packages.uv_projects import (
    LOCK_FILE,
    is_installed_package,
    read_toml,
    sync_options,
)
from raftdjango.ops.user_files import decode_for_git_or_docker

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.init.info import SettingsInfo

COMPOSE_FILES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
OTHER_COMPOSE_FILE = "compose.raftdjango.yaml"
UV_INSTALLER = """\
# These variables make uv use the image's Python, even if the project prefers another one.
RUN pip install --no-cache-dir {uv} && \\
    UV_PYTHON=/usr/local/bin/python UV_PYTHON_PREFERENCE=system UV_PROJECT_ENVIRONMENT=/usr/local \\
    uv sync --frozen --inexact --no-cache {options}"""
POETRY_INSTALLER = """\
RUN python -m venv /opt/poetry && /opt/poetry/bin/pip install --no-cache-dir {poetry} && \\
    POETRY_VIRTUALENVS_CREATE=false /opt/poetry/bin/poetry install {options}"""
OTHER_FILES = re.compile(
    r"^\s*(-[cer]|--(constraint|editable|requirement)|\.(?!/vendor/))", re.MULTILINE
)
"""A line of a requirements file that may refer to any file of the project."""
COMMAND = 'CMD ["raftdjango", "run"]'
HEALTH_CHECK = """\
HEALTHCHECK --interval=10s --retries=60 CMD python -c \\
    "import urllib.request as r; r.urlopen('http://127.0.0.1:${{PORT:-{port}}}/raft/health')\""""
DOCKERFILE = """\
FROM python:{python}-slim
RUN useradd --create-home app
WORKDIR /app
{installation}
# The container starts as root to take over its volume, and then switches to RAFTDJANGO_USER.
{variables} RAFTDJANGO_USER=app
{build}# Compile now, because the site's user cannot write to the image.
RUN python -m compileall -qq . /usr/local/lib || true
EXPOSE {port}
# The retries allow for a restore. Coolify would wait out a long start period at every update.
{health_check}
{command}
"""
COMPOSE = """\
# Three nodes on this computer, at http://localhost:8001, :8002 and :8003. They show how the site
# survives the loss of a node. Don't use this file or its secrets in production.
x-node: &node
  build: {build}
  environment:
    SECRET_KEY: {key}
    RAFTDJANGO_SECRET: {secret}
    RAFTDJANGO_PEERS: n1,n2,n3
    RAFTDJANGO_DOMAIN: http://localhost
    RAFTDJANGO_BACKUPS: /backups
{required}  restart: unless-stopped
  stop_grace_period: 1m

services:
{services}
volumes: {{n1: {{}}, n2: {{}}, n3: {{}}, backups: {{}}}}
"""
COMPOSE_SERVICE = """\
  n{number}:
    <<: *node
    hostname: n{number}
    ports: ["127.0.0.1:800{number}:{port}"]
    volumes: ["n{number}:/data", "backups:/backups"]
"""

CLAUSE = re.compile(r"(?P<operator>[<>=!~^]*)\s*(?P<version>\d[\d.*]*)")
"""One comparison, in either the standard syntax or Poetry's."""
UPPER_LIMITS = {"", "=", "==", "===", "<", "<="}


def _poetry_options(lock: poetry_lock.Table, pyproject: poetry_lock.Table) -> list[str]:
    # Poetry rejects the name of a group or an extra that does not exist.
    locked = {group for package in lock["package"] for group in package["groups"]}
    names = poetry_lock.PRODUCTION_NAMES
    options = [f"--only={name}" for name in ("main", *names) if name in locked]
    options += [f"--extras={name}" for name in names if name in lock.get("extras", {})]
    return options if is_installed_package(pyproject) else [*options, "--no-root"]


@dataclass(frozen=True, kw_only=True)
class Image:
    """The project's image. The paths are absolute."""

    settings: SettingsInfo
    required_variables: Sequence[str]
    """The environment variables without which the settings don't load in the image."""
    project_directory: Path
    """The directory of manage.py."""
    requirements: Path
    requirements_text: str
    context: Path
    """The directory that contains the project, the requirements and `vendor`."""
    build_commands: Sequence[str]
    own_dockerfiles: Sequence[Path]

    @property
    def dockerfile(self) -> Path:
        """The Dockerfile that the Compose file builds."""
        nearest = sorted(self.own_dockerfiles, key=lambda path: (len(path.parts), path.name))
        return nearest[0] if nearest else self.context / "Dockerfile"

    @property
    def compose_file(self) -> Path:
        paths = [self.context / name for name in COMPOSE_FILES]
        our_heading = COMPOSE.splitlines()[0].encode()
        is_taken = any(path.exists() and our_heading not in path.read_bytes() for path in paths)
        return self.context / (OTHER_COMPOSE_FILE if is_taken else COMPOSE_FILES[0])

    def edits(self) -> Iterator[Edit]:
        """Yield the new files. An existing file is never changed."""
        if self.dockerfile.exists():
            self._read_dockerfile()  # This rejects a file that Docker cannot read.
        for path, text in ((self.dockerfile, self._dockerfile), (self.compose_file, self._compose)):
            if not path.exists():
                yield Edit(path, None, text().encode())

    def own_dockerfile_lines(self) -> list[str]:
        """Return what the project's own Dockerfile needs, or nothing if init writes the file."""
        if not self.own_dockerfiles:
            return []
        lines = [self._variables(), *self._build(), *self._health_check().splitlines()]
        variables = {"DJANGO_SETTINGS_MODULE": self.settings.module, **self._placeholders()}
        return [
            *describe_edits(self._read_dockerfile(), variables),
            "Make its last stage end with these lines, in the directory of manage.py:",
            *(f"    {line}" for line in (*lines, "ENTRYPOINT []", COMMAND)),
            "Replace any line 'USER NAME' with 'ENV RAFTDJANGO_USER=NAME'. The container then",
            "takes over its volume before it switches to that user.",
            "Remove any VOLUME line, and any step that migrates or waits for a database.",
        ]

    def _read_dockerfile(self) -> str:
        return decode_for_git_or_docker(self.dockerfile.read_bytes(), self.dockerfile)

    def _relative(self, path: Path) -> str:
        return Path(os.path.relpath(path, self.context)).as_posix()

    def _variables(self) -> str:
        return f"ENV DJANGO_SETTINGS_MODULE={self.settings.module} RAFTDJANGO_LOCAL=1"

    def _health_check(self) -> str:
        return HEALTH_CHECK.format(port=self.settings.port)

    def _placeholders(self) -> dict[str, str]:
        """Return the values with which init has loaded the settings, so that a build can too."""
        names = [name for name in self.required_variables if name != "SECRET_KEY"]
        return {"SECRET_KEY": "unused", **{name: placeholder_for(name) for name in names}}

    def _build(self) -> list[str]:
        commands = list(self.build_commands)
        if not commands and "django.contrib.staticfiles" in self.settings.apps:
            commands = ["manage.py collectstatic"]
        placeholders = " ".join(f"{name}={value}" for name, value in self._placeholders().items())
        commands = [text.replace("collectstatic", "collectstatic --no-input") for text in commands]
        return [f"RUN {placeholders} python {command}" for command in commands]

    def _installer(self, path: str) -> str:
        """Return the instruction that installs the same packages as a deploy to servers."""
        pyproject = self.requirements.with_name("pyproject.toml")
        if path == LOCK_FILE:
            options = sync_options(read_toml(pyproject), poetry_lock.PRODUCTION_NAMES)
            uv = shlex.quote(uv_requirement(pyproject.parent))
            return UV_INSTALLER.format(uv=uv, options=" ".join(options))
        if path == poetry_lock.FILE_NAME:
            options = _poetry_options(read_toml(self.requirements), read_toml(pyproject))
            poetry = shlex.quote(poetry_requirement(pyproject.parent))
            return POETRY_INSTALLER.format(poetry=poetry, options=" ".join(options))
        return f"RUN pip install --no-cache-dir -r {shlex.quote(path)}"

    def _installation(self) -> list[str]:
        path = self._relative(self.requirements)
        installer = self._installer(path)
        copy_all = "COPY --chown=app . ."
        lines = [copy_all, installer]
        if path == "requirements.txt" and not OTHER_FILES.search(self.requirements_text):
            # In this order, a change to the code does not install the requirements again.
            lines = ["COPY vendor vendor", f"COPY {path} .", installer, copy_all]
        if self.project_directory != self.context:
            lines.append(f"WORKDIR /app/{self._relative(self.project_directory)}")
        return lines

    def _dockerfile(self) -> str:
        return DOCKERFILE.format(
            python=python_version(self.requirements.parent),
            installation="\n".join(self._installation()),
            variables=self._variables(),
            build="".join(f"{line}\n" for line in self._build()),
            port=self.settings.port,
            health_check=self._health_check(),
            command=COMMAND,
        )

    def _compose(self) -> str:
        dockerfile = self._relative(self.dockerfile)
        names = [name for name in self.required_variables if name != "SECRET_KEY"]
        return COMPOSE.format(
            build="."
            if dockerfile == "Dockerfile"
            else f'{{context: ., dockerfile: "{dockerfile}"}}',
            key=f"local-{secrets.token_hex(25)}",
            secret=f"local-{secrets.token_hex(16)}",
            required="".join(f"    {name}: ${{{name}:?}}\n" for name in names),
            services="".join(
                COMPOSE_SERVICE.format(number=number, port=self.settings.port)
                for number in (1, 2, 3)
            ),
        )


def python_version(directory: Path) -> str:
    """Return the version for the base image, given the directory of the requirements."""
    major, minor, patch = map(str, sys.version_info[:3])
    limits_patch = any(
        operator in UPPER_LIMITS and "*" not in version and version.split(".")[:2] == [major, minor]
        for operator, version in CLAUSE.findall(" ".join(_python_constraints(directory)))
    )
    return f"{major}.{minor}.{patch}" if limits_patch else f"{major}.{minor}"


def _python_constraints(directory: Path) -> list[str]:
    pyproject = directory / "pyproject.toml"
    return [
        _read(pyproject, "project", "requires-python"),
        _read(pyproject, "tool", "poetry", "dependencies", "python"),
        _read(directory / LOCK_FILE, "requires-python"),  # It covers all members of a workspace.
    ]


def uv_requirement(directory: Path) -> str:
    constraint = _read(directory / "uv.toml", "required-version") or _read(
        directory / "pyproject.toml", "tool", "uv", "required-version"
    )
    return _requirement("uv", constraint)


def poetry_requirement(directory: Path) -> str:
    constraint = _read(directory / "pyproject.toml", "tool", "poetry", "requires-poetry")
    return _requirement("poetry", constraint)


def _requirement(name: str, constraint: str) -> str:
    """Return a requirement for pip that allows no version that the constraint forbids."""
    first_alternative = constraint.partition("|")[0]
    clauses = [_to_standard(*clause) for clause in CLAUSE.findall(first_alternative)]
    with suppress(InvalidSpecifier):
        return f"{name}{SpecifierSet(','.join(clauses))}"
    return name


def _to_standard(operator: str, version: str) -> str:
    if operator in {"^", "~"}:
        return f"~={'.'.join([*version.split('.'), '0', '0'][:3])}"
    return f"=={version}" if operator in {"", "="} else f"{operator}{version}"


def _read(path: Path, *keys: str) -> str:
    value: Any = read_toml(path) if path.is_file() else {}
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str) else ""
