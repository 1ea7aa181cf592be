"""Plan the changes for a project that has a `uv.lock`. uv itself edits the project's files."""

import shlex
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdjango.init.requirements import environment, wheels
from raftdjango.init.requirements.needs import Needs, with_extras
from raftdjango.init.requirements.plan import Action, RequirementsPlan
from raftdjango.ops.packages.uv_projects import UV_NOT_FOUND, find_uv, read_toml


def _lists(requirements: Iterable[object], name: str, extras: set[str]) -> bool:
    parsed = [Requirement(text) for text in requirements if isinstance(text, str)]
    return any(
        canonicalize_name(requirement.name) == canonicalize_name(name)
        and extras <= requirement.extras
        for requirement in parsed
    )


class UvProject:
    def __init__(self, needs: Needs) -> None:
        self._needs = needs
        self._locked = read_toml(needs.directory / "uv.lock").get("package", [])
        pyproject = read_toml(needs.directory / "pyproject.toml")
        self._project = pyproject.get("project", {})

    def plan(self) -> RequirementsPlan:
        needs = self._needs
        plan = RequirementsPlan(needs.relative(needs.directory / "uv.lock"))
        if obstacle := self._obstacle():
            plan.manual_lines = [obstacle]
            return plan
        plan.actions = [*needs.vendor_actions(deploys_lock_file=True)]
        if arguments := self._additions():
            description = f"Run: uv add {shlex.join(arguments)}"
            plan.actions.append(Action(description, partial(self._add, arguments)))
        if needs.missing():
            plan.actions.append(Action("Install the new packages with uv sync.", self._sync))
        return plan

    def _obstacle(self) -> str | None:
        if not find_uv():
            return UV_NOT_FOUND
        running = environment.django_version()
        locked = [package["version"] for package in self._locked if package["name"] == "django"]
        if locked and running not in locked:
            return (
                f"Django {running} is running, but uv.lock has Django {locked[-1]}. Run "
                "'uv sync --inexact', and use the project's virtual environment."
            )
        return None

    def _additions(self) -> list[str]:
        needs = self._needs
        listed = self._project.get("dependencies", [])
        paths = [
            with_extras(wheel.path, needs.extras_of(wheel))
            for wheel in needs.vendored
            if not (self._is_locked(wheel) and _lists(listed, wheel.name, needs.extras_of(wheel)))
        ]
        return paths + [
            str(package)
            for package in needs.packages
            if not _lists(listed, package.name, package.extras)
        ]

    def _is_locked(self, wheel: wheels.Wheel) -> bool:
        paths = [Path(package.get("source", {}).get("path", "")) for package in self._locked]
        return Path(wheel.path) in paths

    def _add(self, arguments: list[str]) -> None:
        with environment.keeping_django() as options:
            self._uv("add", "--no-sync", "--python", sys.executable, *options, *arguments)

    def _sync(self) -> None:
        # Without --python, uv would recreate an environment that differs from .python-version.
        self._uv("sync", "--frozen", "--inexact", "--python", sys.executable)

    def _uv(self, *arguments: str) -> str:
        return environment.run([str(find_uv()), *arguments], self._needs.directory)
