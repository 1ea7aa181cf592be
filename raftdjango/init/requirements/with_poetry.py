"""Plan the changes for a project that uses Poetry 2 or newer, which edits the project's files."""

import re
import shlex
import shutil
from collections.abc import Iterable
from functools import partial

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdjango.hosting.deploy.remote import poetry_lock
from raftdjango.init.requirements import environment, wheels
from raftdjango.init.requirements.needs import Needs, with_extras
from raftdjango.init.requirements.plan import Action, RequirementsPlan
from raftdjango.ops.packages.uv_projects import POETRY_NOT_FOUND, read_toml
from raftdjango.utils.files import durable

PYTHON_OPTION = "--python=>=3.11,<4"
"""Poetry rejects a package that does not support the project's whole range of Python versions.

raftdjango excludes Python 3.10, and a dependency of django-celery-beat excludes Python 4.
"""
ADD = ("add", "--lock", PYTHON_OPTION)
ABSOLUTE_WHEEL = re.compile(rb'@ file://[^"\s]*/(vendor/(?:raftdjango|django_celery_beat)-[^"\s]*)')
"""`poetry add` writes such a URL into `[project]`, even if it was given a relative path."""


def _names(requirements: Iterable[str]) -> set[str]:
    return {canonicalize_name(re.split(r"[^\w.-]", text)[0]) for text in requirements}


class PoetryProject:
    def __init__(self, needs: Needs) -> None:
        self._needs = needs
        self._pyproject = needs.directory / "pyproject.toml"
        self._lock = read_toml(needs.directory / poetry_lock.FILE_NAME)

    @property
    def is_supported(self) -> bool:
        return poetry_lock.is_supported(self._lock) and self._pyproject.is_file()

    def plan(self) -> RequirementsPlan:
        needs = self._needs
        plan = RequirementsPlan(needs.relative(needs.directory / poetry_lock.FILE_NAME))
        if obstacle := self._obstacle():
            plan.manual_lines = [obstacle]
            return plan
        arguments = self._additions()
        additions = [self._action(*ADD, *arguments)] if arguments else []
        plan.actions = [*needs.vendor_actions(deploys_lock_file=True), *additions]
        if additions or ABSOLUTE_WHEEL.search(self._pyproject.read_bytes()):
            description = "Make sure that pyproject.toml has relative paths to vendor/."
            plan.actions.append(Action(description, self._use_relative_paths))
        if additions or needs.missing():
            plan.actions.append(self._action("install", "--no-root"))
        if additions and (needs.directory / "requirements.txt").exists():
            plan.reminders.append("If you export requirements.txt from Poetry, export it again.")
        return plan

    def _obstacle(self) -> str | None:
        if not shutil.which("poetry"):
            return POETRY_NOT_FOUND
        running = environment.django_version()
        locked = self._deployed("django")
        if locked and locked["version"] != running:
            return (
                f"Django {running} is running, but poetry.lock has Django {locked['version']}. "
                f"Either run 'poetry add django@~{running}', or run 'poetry install --no-root' and "
                "use the project's virtual environment."
            )
        return None

    def _deployed(self, name: str) -> poetry_lock.Table | None:
        for package in poetry_lock.deployed_packages(self._lock):
            if package["name"] == canonicalize_name(name):
                marker = poetry_lock.marker(package)
                if not marker or Marker(marker).evaluate():
                    return package
        return None

    def _provides(self, requirement: Requirement) -> bool:
        """Return whether the deploy would install the package, including its extras."""
        package = self._deployed(requirement.name)
        return (
            package is not None
            and requirement.specifier.contains(package["version"], prereleases=True)
            and requirement.extras <= self._deployed_extras(requirement.name)
        )

    def _deployed_extras(self, name: str) -> set[str]:
        # The lock file lists an extra's packages as dependencies only if the extra is in use.
        package = self._deployed(name) or {}
        used = _names(package.get("dependencies", {}))
        extras = package.get("extras", {})
        return {extra for extra, requirements in extras.items() if _names(requirements) <= used}

    def _has_wheel(self, wheel: wheels.Wheel) -> bool:
        source = (self._deployed(wheel.name) or {}).get("source", {})
        requirement = Requirement(with_extras(wheel.name, self._needs.extras_of(wheel)))
        return f"./{source.get('url')}" == wheel.path and self._provides(requirement)

    def _additions(self) -> list[str]:
        needs = self._needs
        paths = [
            with_extras(wheel.path, needs.extras_of(wheel) | self._deployed_extras(wheel.name))
            for wheel in needs.vendored
            if not self._has_wheel(wheel)
        ]
        return paths + [
            self._argument(package) for package in needs.packages if not self._provides(package)
        ]

    def _argument(self, requirement: Requirement) -> str:
        """Return an argument for `poetry add` that keeps a package's extras and version."""
        name = requirement.name
        version = self._locked_version(name)
        is_suitable = version and requirement.specifier.contains(version, prereleases=True)
        # Without a version, Poetry skips a package that is listed already, even to add an extra.
        # It also requires the newest release, which may conflict with a pin in another group.
        specifier = f"=={version}" if is_suitable else str(requirement.specifier)
        return with_extras(name, requirement.extras | self._deployed_extras(name)) + specifier

    def _locked_version(self, name: str) -> str | None:
        name = canonicalize_name(name)
        versions = (entry["version"] for entry in self._lock["package"] if entry["name"] == name)
        return next(versions, None)

    def _use_relative_paths(self) -> None:
        content, count = ABSOLUTE_WHEEL.subn(
            lambda match: b"@ ./" + match[1].replace(b"%2B", b"+"), self._pyproject.read_bytes()
        )
        if count:
            path = self._pyproject.resolve()
            mode = path.stat().st_mode
            durable.write_atomically(path, content)
            path.chmod(mode)
            self._poetry("lock")

    def _action(self, *arguments: str) -> Action:
        return Action(f"Run: poetry {shlex.join(arguments)}", partial(self._poetry, *arguments))

    def _poetry(self, *arguments: str) -> None:
        environment.run(["poetry", *arguments, "--no-interaction"], self._needs.directory)
