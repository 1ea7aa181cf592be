"""Checks that the result of a plan also works in a fresh clone, in another directory.

A deploy uploads only what Git tracks, so an ignored file that production needs is an error. An
ignored file that only development needs gets a note, because many teams keep personal settings.
"""

from __future__ import annotations

import os
import shlex
import sysconfig
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from raftdjango.init.docker import is_env_file
from raftdjango.init.errors import InitError
from raftdjango.init.project import Project
from raftdjango.init.text import literal

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.init.info import SettingsInfo
    from raftdjango.init.repository import Repository
    from raftdjango.init.text import Edit


class CloneCheck:
    """Each `check_` method yields notes, or raises `InitError` if the deploy would fail."""

    def __init__(
        self,
        project: Project,
        repository: Repository,
        edits: dict[str, Edit],
        databases: list[Path],
    ) -> None:
        self._project = project
        self._repository = repository
        self._edits = edits
        self._databases = databases

    def check_development(self, requirements: list[Path]) -> Iterator[str]:
        paths = [*(edit.path for edit in self._edits.values()), *requirements]
        for path, rule in self._repository.ignored(paths).items():
            name = self._project.relative(path)
            yield (
                f"Other checkouts will not get {name}, because Git ignores it ({rule}). If it has "
                f"no secrets, run 'git add --force {shlex.quote(name)}' after init has finished. "
                "Otherwise, run init in each checkout."
            )

    def check_production(self, settings: SettingsInfo, requirements: list[Path]) -> Iterator[str]:
        if self._omitted([settings.path], settings) and not settings.path.exists():
            raise self._ignored_new_module(settings.path)
        # A missing file cannot be added to Git yet, so it only gets the note for development.
        existing = [path for path in [settings.path, *requirements] if path.exists()]
        if omitted := self._omitted(existing, settings):
            raise InitError(self._describe(omitted))
        if files := self._repository.files():
            yield from self._check_loading(settings, files)

    def required_variables(self, settings: SettingsInfo, env_files: list[Path]) -> tuple[str, ...]:
        """Return the variables that the settings require in an image, or raise `InitError`.

        An image has none of the user's exported variables, and only the given `.env` files.
        """
        files = [path for path in self._repository.files() if not is_env_file(path)]
        cloned = self._load_in_clone(settings, [*files, *env_files], inherits_variables=False)
        return cloned.missing_variables

    def _included(self, settings: SettingsInfo) -> list[Path]:
        paths = [(self._project.working_directory / name).resolve() for name in settings.includes]
        return [path for path in paths if path.is_relative_to(self._repository.root)]

    def _omitted(self, paths: Iterable[Path], settings: SettingsInfo) -> dict[Path, str]:
        included = self._included(settings)
        return self._repository.ignored(
            path for path in paths if not any(map(path.is_relative_to, included))
        )

    def _ignored_new_module(self, path: Path) -> InitError:
        # An exception would be unsafe: other checkouts may have their own file at this path, and
        # `git pull` overwrites ignored files without asking.
        return InitError(
            f"init would create {self._project.relative(path)}, but the deploy would omit that "
            f"file because Git ignores it ({self._repository.ignored([path])[path]}). Name a "
            "module that Git does not ignore, as in --production-settings live_settings."
        )

    def _describe(self, omitted: dict[Path, str]) -> str:
        relative = self._project.relative
        names = [os.path.relpath(path, self._project.working_directory) for path in omitted]
        create = (
            "" if self._repository.exists else f"git init {relative(self._repository.root)} && "
        )
        return "\n".join(
            [
                "Production uses these files, but the deploy omits them because Git ignores them:",
                *(f"    {relative(path)} ({rule})" for path, rule in omitted.items()),
                "Move any secrets in them to environment variables, and add the files to Git:",
                f"    {create}git add --force {shlex.join(map(relative, omitted))}",
                "To upload the files from this computer instead, add this to your settings:",
                f'    RAFTDJANGO = {{"DEPLOY": {{"INCLUDE": {literal(names)}}}}}',
                "Put it above any call to configure(), or merge it with your existing RAFTDJANGO.",
                "Then run init again.",
            ]
        )

    def _check_loading(self, settings: SettingsInfo, files: list[Path]) -> Iterator[str]:
        modules = self._omitted(self._own_modules(settings.loaded_files - set(files)), settings)
        try:
            cloned = self._load_in_clone(settings, files)
        except InitError as error:
            problem = f"{settings.module} would not load in a fresh clone. {error}"
            if modules:
                raise InitError(f"{problem}\n{self._describe(modules)}") from None
            # The cause may also be a placeholder, or a file that the machines will have.
            yield (
                f"{problem}. Before you deploy, make sure that the settings don't depend on a "
                "file or directory that exists only on this computer."
            )
            return
        if modules and settings.features != cloned.features:
            raise InitError(self._describe(modules))
        for path in modules:
            yield (
                f"Git ignores {self._project.relative(path)}, so {settings.module} imports it on "
                "this computer but not on the machines."
            )
        yield from _describe_differences(settings, cloned)

    def _own_modules(self, paths: Iterable[Path]) -> list[Path]:
        # Python itself may be installed in the project's directory, for example by conda.
        library = Path(sysconfig.get_path("stdlib")).resolve()
        return sorted(
            path
            for path in paths
            if self._repository.root in path.parents
            and library not in path.parents
            and "site-packages" not in path.parts
        )

    def _load_in_clone(
        self, settings: SettingsInfo, files: list[Path], *, inherits_variables: bool = True
    ) -> SettingsInfo:
        paths = {*files, settings.path}
        for included in self._included(settings):
            paths.update(path for path in [included, *included.rglob("*")] if path.is_file())
        # A link to a database would resolve to this checkout, as if its path were hard-coded.
        paths.difference_update(self._databases)
        with TemporaryDirectory() as directory:
            root = Path(directory).resolve() / "clone"

            def moved(path: Path) -> Path:
                return root / path.relative_to(self._repository.root)

            _populate(root, self._repository.root, paths)
            edits = {
                name: replace(edit, path=moved(edit.path))
                for name, edit in self._edits.items()
                if edit.path in paths and self._repository.root in edit.path.parents
            }
            manage_py = self._project.manage_py
            project = Project(moved(self._project.root), moved(manage_py) if manage_py else None)
            try:
                return project.load_settings(
                    settings.module, edits, inherits_variables=inherits_variables
                )
            except InitError as error:
                raise InitError(str(error).replace(f"{root}/", "")) from None


def _populate(clone: Path, root: Path, paths: set[Path]) -> None:
    """Copy the modules, which may resolve their own paths. Link the other files, to save time."""
    for path in paths:
        # Writing below a linked directory, such as a submodule, would modify the original.
        if root not in path.parents or not paths.isdisjoint(path.parents):
            continue
        target = clone / path.relative_to(root)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".py" and path.is_file():
            target.write_bytes(path.read_bytes())
        elif path.exists():
            target.symlink_to(path)


def _describe_differences(settings: SettingsInfo, cloned: SettingsInfo) -> Iterator[str]:
    if variables := sorted(set(cloned.missing_variables) - set(settings.missing_variables)):
        yield (
            f"Without the files that Git ignores, such as .env, {settings.module} requires these "
            f"environment variables: {', '.join(variables)}. Export their production values, and "
            "pass each to the deploy with --env."
        )
    if cloned.database.path != settings.database.path:
        yield (
            f"In another checkout, {settings.module} would use the database {cloned.database} "
            f"instead of {settings.database}. Derive the database's NAME from the location of the "
            'settings, as in BASE_DIR / "db.sqlite3".'
        )
