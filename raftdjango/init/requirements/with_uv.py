"""Plan the changes for a project that has a `uv.lock`. uv itself edits the project's files."""

import shlex
import sys
import tomllib
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdjango.init.requirements import environment, wheels
from raftdjango.init.requirements.needs import Needs, with_extras
from raftdjango.init.requirements.plan import Action, RequirementsError, RequirementsPlan

EXPORT = ["export", "--frozen", "--no-hashes", "--no-default-groups"]


def read_toml(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(path.read_text("utf-8-sig"))
    except (OSError, ValueError) as error:
        raise RequirementsError(
            f"Could not read {path}: {error}. Fix the file, and run this command again."
        ) from None


def _lists(requirements: Iterable[object], name: str, extras: set[str]) -> bool:
    parsed = [Requirement(text) for text in requirements if isinstance(text, str)]
    return any(
        canonicalize_name(requirement.name) == canonicalize_name(name)
        and extras <= requirement.extras
        for requirement in parsed
    )


def _without_comments(text: str) -> list[str]:
    return [line for line in text.splitlines() if not line.lstrip().startswith("#")]


class UvProject:
    def __init__(self, needs: Needs) -> None:
        self._needs = needs
        self._locked = read_toml(needs.directory / "uv.lock").get("package", [])
        pyproject = read_toml(needs.directory / "pyproject.toml")
        self._project = pyproject.get("project", {})
        self._groups = pyproject.get("dependency-groups", {})
        self._options = pyproject.get("tool", {}).get("uv", {})

    def plan(self) -> RequirementsPlan:
        needs = self._needs
        export_path = self._export_path()
        plan = RequirementsPlan(needs.relative(export_path))
        if obstacle := self._obstacle():
            plan.manual_lines = [obstacle]
            return plan
        additions = [
            Action(f"Run: uv add {shlex.join(arguments)}", partial(self._add, arguments))
            for arguments in (self._additions(), self._development_additions())
            if arguments
        ]
        plan.actions = [*needs.vendor_actions(), *additions]
        if needs.missing():
            plan.actions.append(Action("Install the new packages with uv sync.", self._sync))
        if needs.production and (plan.actions or not self._is_exported(export_path)):
            self._plan_export(plan, export_path)
        return plan

    def _obstacle(self) -> str | None:
        if not environment.find_uv():
            return "The project has a uv.lock, but uv was not found. Install uv, or add it to PATH."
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

    def _development_additions(self) -> list[str]:
        # `uv sync` would remove the packages of the deploy extra if the project did not list them.
        listed = [*self._groups.get("dev", []), *self._options.get("dev-dependencies", [])]
        if self._needs.production and not _lists(listed, "raftdjango", {"deploy"}):
            return ["--dev", f"{wheels.RAFTDJANGO.path}[deploy]"]
        return []

    def _export_path(self) -> Path:
        """Return the file for the deploy. A requirements.txt of the project's own is kept."""
        path = self._needs.directory / "requirements.txt"
        alternative = path.with_name("requirements-deploy.txt")
        is_taken = path.exists() and shlex.join(EXPORT).encode() not in path.read_bytes()
        return alternative if is_taken or alternative.exists() else path

    def _export_arguments(self) -> list[str]:
        arguments = list(EXPORT)
        if self._needs.root != self._needs.directory:
            # The deploy runs pip next to manage.py, where "-e ." would name the wrong directory.
            arguments.append("--no-emit-project")
        for name in ("production", "prod"):
            if name in self._groups:
                arguments += ["--group", name]
            if name in self._project.get("optional-dependencies", {}):
                arguments += ["--extra", name]
        return arguments

    def _is_exported(self, path: Path) -> bool:
        if not path.exists():
            return False
        current = self._uv(*self._export_arguments())
        return _without_comments(path.read_text("utf-8", "replace")) == _without_comments(current)

    def _plan_export(self, plan: RequirementsPlan, path: Path) -> None:
        arguments = [*self._export_arguments(), "-o", path.name]
        description = f"Export uv.lock to {plan.deploy_file}, which the deploy installs."
        plan.actions.append(Action(description, partial(self._uv, *arguments)))
        plan.reminders.append(
            f"Whenever uv.lock changes, export it again: uv {shlex.join(arguments)}"
        )
        if self._options.keys() & {"index", "index-url", "extra-index-url"}:
            plan.reminders.append(
                "The exported file does not name your package index. Configure the index in "
                "/etc/pip.conf on each machine before you deploy, or pip will use PyPI."
            )

    def _add(self, arguments: list[str]) -> None:
        with environment.keeping_django() as options:
            self._uv("add", "--no-sync", "--python", sys.executable, *options, *arguments)

    def _sync(self) -> None:
        # Without --python, uv would recreate an environment that differs from .python-version.
        group = ["--group", "dev"] if self._needs.production else []
        self._uv("sync", "--frozen", "--inexact", "--python", sys.executable, *group)

    def _uv(self, *arguments: str) -> str:
        return environment.run([str(environment.find_uv()), *arguments], self._needs.directory)
