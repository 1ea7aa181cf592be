"""The packages that a project must list and install, whichever tool it uses."""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdjango.init.requirements import environment, wheels
from raftdjango.init.requirements.plan import Action, RequirementsError, RequirementsPlan
from raftdjango.ops.packages.pins import read_pin
from raftdjango.settings import minimums


def with_extras(name: str, extras: Iterable[str]) -> str:
    joined = ",".join(sorted(extras))
    return f"{name}[{joined}]" if joined else name


def _upgraded(package: Requirement) -> Requirement:
    """Add the minimum to an unusable package, because a deploy copies the installed version."""
    if not minimums.is_broken(package.name, minimums.installed_pin(package.name)):
        return package
    upgraded = Requirement(str(package))
    upgraded.specifier &= f">={minimums.SUPPORTED[package.name]}"
    return upgraded


@dataclass(frozen=True)
class Needs:
    root: Path
    """The directory of manage.py."""
    directory: Path
    """The directory in which developers run their installer: `root` or one of its parents."""
    extras: set[str]
    packages: list[Requirement]
    production: bool

    @property
    def vendored(self) -> list[wheels.Wheel]:
        return wheels.required(celery="celery" in self.extras)

    @property
    def names(self) -> set[str]:
        names = {wheel.name for wheel in self.vendored}
        return names | {canonicalize_name(package.name) for package in self.packages}

    def extras_of(self, wheel: wheels.Wheel) -> set[str]:
        return self.extras if wheel is wheels.RAFTDJANGO else set()

    def lines(self) -> list[str]:
        """Return the requirements in pip's syntax."""
        paths = [with_extras(wheel.path, self.extras_of(wheel)) for wheel in self.vendored]
        return [*paths, *map(str, self.packages)]

    def relative(self, path: Path) -> str:
        return Path(os.path.relpath(path, self.root)).as_posix()

    def check_pins(self, path: Path) -> None:
        """Raise `RequirementsError` if the file pins an unusable version of a needed package."""
        pins = {package.name: read_pin(path, package.name) for package in self.packages}
        problems = [
            minimums.explain(name, pin)
            for name, pin in pins.items()
            if minimums.is_broken(name, pin)
        ]
        if problems:
            heading = f"The requirements in {self.relative(path)} need an update."
            raise RequirementsError("\n".join([heading, *problems, "Then run init again."]))

    def missing_packages(self) -> list[Requirement]:
        """Return what must be installed on this computer, which already has raftdjango."""
        wanted = [
            *environment.dependencies("raftdjango", self.extras),
            *map(_upgraded, self.packages),
        ]
        if wheels.BEAT in self.vendored:
            wanted.append(Requirement(f"{wheels.BEAT.name}=={wheels.BEAT.version}"))
        return [package for package in wanted if not environment.is_installed(package)]

    def missing(self) -> list[str]:
        """Return the missing packages as arguments for an installer."""
        paths = {wheel.name: wheel.path for wheel in self.vendored}
        return sorted(
            {paths.get(package.name, str(package)) for package in self.missing_packages()}
        )

    def vendor_actions(self, *, deploys_lock_file: bool = False) -> list[Action]:
        actions = []
        for wheel in self.vendored:
            reasons = {self.directory: wheel.reason}
            if self.production and not deploys_lock_file:
                # A path is relative to the working directory, not to the requirements file.
                reasons.setdefault(self.root, "The deploy runs uv in the directory of manage.py.")
            for directory, reason in reasons.items():
                path = directory / wheel.path
                if not path.exists():
                    description = f"Write {self.relative(path)}. {reason}"
                    actions.append(Action(description, partial(wheel.write, directory)))
        return actions

    def install_actions(self, constraints: Iterable[str] = ()) -> list[Action]:
        missing = self.missing()

        def install() -> None:
            with environment.keeping_django(constraints) as options:
                environment.install([*options, *missing], self.directory)

        return [Action(f"Install {', '.join(missing)}.", install)] if missing else []

    def manual_plan(self, instructions: list[str]) -> RequirementsPlan:
        """Return a plan that changes nothing, and tells the developer what to do instead."""
        lines = []
        if not all((self.directory / wheel.path).exists() for wheel in self.vendored):
            option = " --beat" if wheels.BEAT in self.vendored else ""
            lines = [
                f"Run this command in {self.directory} to put the required wheels into vendor/:",
                f"    {wheels.COMMAND}{option}",
            ]
        deploy_file = self.relative(self.directory / "requirements.txt")
        return RequirementsPlan(deploy_file, manual_lines=[*lines, *instructions])
