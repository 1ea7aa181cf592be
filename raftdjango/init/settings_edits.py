"""Decides which settings modules get a call, and verifies the result by loading them.

The calls are appended to the modules that Django loads, never to a base module that they share. A
call in the base could be overridden by later lines, and would also switch a production site whose
data has not been imported.

* The development settings get `configure()`.
* Test settings and modules with the same data get it too, unless they inherit its effects.
* Modules with other data or unknown data are not edited, and their data must stay where it is.

`configure_production()` goes into the existing production module only if that module has the same
data as the development settings. Otherwise, it goes into a new module that imports the existing
module, so that a site that is already running is not affected.
"""

from __future__ import annotations

import os
import textwrap
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.engine import describe_replacement, replacement_lines
from raftdjango.init.errors import InitError
from raftdjango.init.features import QUESTIONS, needs_atomic_requests
from raftdjango.init.repository import Repository
from raftdjango.init.text import Edit, Expression, format_arguments, literal

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.init.errors import Obstacles
    from raftdjango.init.features import Features
    from raftdjango.init.info import SettingsInfo
    from raftdjango.init.modules import Module
    from raftdjango.init.production import Production
    from raftdjango.init.survey import Survey

FALLBACK_MODULE = "cluster_settings"
ATOMIC_REQUESTS = 'DATABASES["default"]["ATOMIC_REQUESTS"] = True  # noqa: F405'
THIS_FILE = "pathlib.Path(__file__).resolve()"
"""The class is qualified, because the settings may import another `Path`, as from `environ`."""

BUILD_COMMANDS = ["manage.py collectstatic", "manage.py compress"]
OFFLINE_NOTE = (
    "django-compressor cannot write to a deployed release, so production now uses offline "
    "compression. If a {% compress %} block uses template variables, list their values in "
    "COMPRESS_OFFLINE_CONTEXT."
)


class SettingsEditor:
    """Builds the edits in memory."""

    def __init__(self, survey: Survey, features: Features, database: Path) -> None:
        self._survey = survey
        self._features = features
        self._database = database
        self._before = survey.settings
        self._statements: dict[str, list[str]] = {}
        self._originals: dict[str, Edit] = {}
        self.edits: dict[str, Edit] = {}
        """The edits by module name."""
        self.development = survey.settings
        """The values of the development settings after the edits."""
        self.production: SettingsInfo | None = None
        """The values of the production settings, if this run configures them."""
        self.build_commands: list[str] = []
        """The commands that production's settings get for `DEPLOY["BUILD"]`."""
        self.notes: list[str] = []

    def add_features(self, obstacles: Obstacles) -> None:
        """Add `configure()` to the development settings and to the modules with the same data.

        Raise `InitError` for the development settings, and collect the other modules' errors.
        """
        if self._survey.is_set_up and not self._features.names:
            return
        before = self._before
        statements = self._configure(before, before.path, self._features.names)
        self._append(before.module, before.path, statements)
        if skipped := self._survey.modules.skipped_bases():
            raise InitError(
                f"{before.module} imports {skipped[0]} only in some environments, whose data init "
                "cannot import. Use --settings to select a module that is only for development."
            )
        self.development = self._load(before.module)
        if self.development.database.path != self._database:
            raise InitError(f"The edited settings would not use the database {self._database}.")
        for module in self._survey.modules.others:
            with obstacles.collect():
                self._update(module)

    def _update(self, module: Module) -> None:
        if module.info is None:
            self._skip_unloadable(module)
        elif self._is_test_variant(module, module.info) or self._has_same_data(module.info):
            self._configure_like_development(module, module.info)
        else:
            self._extend_atomic_requests(module, module.info)
            self._verify_data_is_kept(module, module.info)

    def _extend_atomic_requests(self, module: Module, before: SettingsInfo) -> None:
        """Enable `ATOMIC_REQUESTS` for an existing cluster too. This feature moves no data."""
        is_wanted = before.has_nodes and "atomic_requests" in self._features.names
        if is_wanted and "atomic_requests" not in self._load(module.name).features:
            self._append(module.name, module.path, [ATOMIC_REQUESTS])

    def _skip_unloadable(self, module: Module) -> None:
        if module.bases & self.edits.keys():
            raise InitError(
                f"{module.name} would inherit the new settings, but init cannot check the result "
                f"because the module does not load. {module.error}\nFix that error. "
                f"{self._separation_advice()}"
            )
        self.notes.append(f"{module.name} is unchanged, because it does not load. {module.error}")

    def _is_test_variant(self, module: Module, info: SettingsInfo) -> bool:
        """Return whether test settings use the development database or a SQLite database."""
        return module.is_for_tests and (
            info.database == self._before.database or info.database.is_sqlite
        )

    def _is_same_site(self, info: SettingsInfo) -> bool:
        return info.has_fixed_file and info.database == self._before.database

    def _has_same_data(self, info: SettingsInfo) -> bool:
        return self._is_same_site(info) and all(
            store in (None, self._before.stores[kind]) for kind, store in info.stores.items()
        )

    def _configure_like_development(self, module: Module, before: SettingsInfo) -> None:
        after = self._load(module.name) if module.bases & self.edits.keys() else before
        names = self._features.names
        if module.is_for_tests:
            # Tests keep their own choices, such as an in-memory database or storage.
            is_separate = before.database != self._before.database
            if (after.database.is_replicated or is_separate) and self._is_complete(module, after):
                return
            if before.uploads is None:
                names -= {"uploads"}
        elif _has_features(after, names):
            return
        self._append(module.name, module.path, self._configure(after, module.path, names))
        self._load(module.name)

    def _is_complete(self, module: Module, after: SettingsInfo) -> bool:
        """Return whether test settings work without a call of their own."""
        is_inherited = bool(module.bases & self.edits.keys())
        return not after.missing_aliases and (is_inherited or not after.database.is_replicated)

    def _verify_data_is_kept(self, module: Module, before: SettingsInfo) -> None:
        if not any(edit.path in before.loaded_files for edit in self.edits.values()):
            self.notes.append(f"{module.name} is unchanged, because it may have its own data.")
            self._warn_about_shared_file(before)
            return
        after = self._load(module.name)
        self._warn_about_shared_file(after)
        if kinds := self._abandoned_data(before, after):
            raise InitError(
                f"{module.name} would inherit the new settings, which would affect its own data "
                f"({', '.join(kinds)}). That data has not been imported. "
                f"{self._separation_advice()}"
            )
        if after.missing_aliases:
            raise InitError(
                f"{module.name} would inherit the new settings, but it replaces DATABASES and so "
                f"loses the alias {after.missing_aliases[0]!r}. {self._separation_advice()}"
            )

    def _warn_about_shared_file(self, info: SettingsInfo) -> None:
        if info.database.path == self._database and not info.database.is_replicated:
            self.notes.append(
                f"Don't run {info.module} on this computer, because it would write to "
                f"{self._database.name} without raftdjango."
            )

    def _abandoned_data(self, before: SettingsInfo, after: SettingsInfo) -> list[str]:
        # A module with another database belongs to another site, so none of its data is imported,
        # even if it has the same MEDIA_ROOT or broker URL.
        imported = self._before.stores if self._is_same_site(before) else {}
        return [
            kind
            for kind, store in before.stores.items()
            if store not in (None, after.stores[kind], imported.get(kind))
        ]

    def _separation_advice(self) -> str:
        return (
            "To switch only your development settings, create a module that contains "
            f"'from {self._before.module} import *', and select it in manage.py."
        )

    def add_production(self, production: Production, selected: str | None) -> None:
        """Add `configure_production()` to a module, and keep its new values in `production`."""
        name, base = self._choose_production_module(selected)
        path = self._survey.modules.path_of(name).resolve()
        if name != base.module:
            self._originals[name] = Edit.of(path).append([self._star_import(base.module, name)])
        names = self._production_features(base)
        statements = production.lines(base.missing_workers)
        if not _has_features(base, names):
            statements[:0] = self._configure(base, path, names, is_new_site=name != base.module)
        lines, notes = plan_compression(base, self._survey.project.root)
        self.notes += notes
        self.build_commands = BUILD_COMMANDS if lines else []
        self._append(name, path, [*statements, *lines])
        after = self._load(name)
        if after.missing_variables:
            advice = "Export the other variables, and pass each to the deploy with --env."
            if production.is_container:
                advice = "Give the other variables to each container."
            self.notes.append(
                f"{name} requires these environment variables: "
                f"{', '.join(after.missing_variables)}. Remove the lines that you no longer need "
                f"from the settings. {advice}"
            )
        self.production = after

    def _production_features(self, base: SettingsInfo) -> frozenset[str]:
        names = self.development.features
        if base.uploads and base.uploads.path is None:
            names -= {"uploads"}  # All machines can share a bucket.
        if "atomic_requests" not in self._features.names and not needs_atomic_requests(base):
            names -= {"atomic_requests"}  # The project may have chosen it only for development.
        return names

    def _choose_production_module(self, selected: str | None) -> tuple[str, SettingsInfo]:
        """Return the module that gets the call, and the settings that the call starts from."""
        modules = self._survey.modules
        existing = self._find_production_module(selected)
        if existing is None:
            name = selected or self._new_production_module()
            self._warn_about_development_overrides(name)
            return name, self.development
        if existing.info is None:
            raise InitError(
                f"{existing.name} does not load. {existing.error}\nInstall the packages and export "
                "the variables that it needs, or name a new module with --production-settings."
            )
        is_shared = any(existing.name in module.bases for module in modules.others)
        if self._has_same_data(existing.info) and not is_shared:
            return existing.name, self._load(existing.name)
        name = self._new_module(existing.path, "cluster")
        self.notes.append(
            f"{name} extends {existing.name} for the new cluster. init does not import the data "
            f"of a site that runs with {existing.name}, and that site can keep running."
        )
        return name, self._load(existing.name)

    def _warn_about_development_overrides(self, name: str) -> None:
        replaced = {"DEBUG", "SECRET_KEY"}
        overrides = self._survey.modules.development_overrides()
        if inherited := [setting for setting in overrides if setting not in replaced]:
            self.notes.append(
                f"{name} extends {self._before.module}, so production inherits that module's "
                f"changes to these settings: {', '.join(inherited)}. If a change is only for "
                f"development, override it in {name}, before configure_production()."
            )

    def _find_production_module(self, selected: str | None) -> Module | None:
        modules = self._survey.modules
        if selected is None:
            return next((module for module in modules.others if module.is_for_production), None)
        path = modules.path_of(selected)
        if path.resolve() in self._before.loaded_files:
            raise InitError(
                f"{selected} is also used in development. Name another module with "
                "--production-settings. The module is created if it does not exist."
            )
        if not path.parent.is_dir():
            raise InitError(
                f"init cannot create the module {selected}, because the directory "
                f"{self._survey.project.relative(path.parent)} does not exist. Create the "
                "directory, and run init again."
            )
        return modules.load(selected) if path.exists() else None

    def _new_production_module(self) -> str:
        """Avoid production.py if Git ignores it, as in projects whose users write their own."""
        root = self._survey.project.root
        development = self._before.path
        if Repository.find(root, default=root).ignored([development.with_stem("production")]):
            # The rule often covers every new file in the settings package.
            return self._new_module(self._survey.modules.path_of(FALLBACK_MODULE), FALLBACK_MODULE)
        return self._new_module(development, "production")

    def _new_module(self, neighbor: Path, stem: str) -> str:
        modules = self._survey.modules
        name = modules.name_of(neighbor.with_stem(stem))
        if modules.path_of(name).exists():
            raise InitError(
                f"init cannot create the module {name}, because it already exists. Select the "
                "production settings with --production-settings."
            )
        return name

    def _star_import(self, base: str, name: str) -> str:
        package = name.rpartition(".")[0]
        if package and base.startswith(f"{package}."):
            base = base.removeprefix(package)
        return f"from {base} import *  # noqa: F403"

    def set_requirements_file(self, module: str, file: str) -> None:
        """Tell the deploy which file lists the requirements."""
        line = f'RAFTDJANGO["DEPLOY"]["REQUIREMENTS"] = {literal(file)}  # noqa: F405'
        self._append(module, self.edits[module].path, [line])
        self._load(module)

    def _configure(
        self, base: SettingsInfo, path: Path, names: Collection[str], *, is_new_site: bool = False
    ) -> list[str]:
        """Return the statements for the file `path` that add these features to `base`."""
        arguments: dict[str, object] = {name: True for name in QUESTIONS if name in names}
        assignments = [ATOMIC_REQUESTS] if arguments.pop("atomic_requests", False) else []
        public_uploads = self._features.public_uploads or self._before.public_uploads
        if "uploads" in names and public_uploads:
            arguments["public_uploads"] = public_uploads
        if base.database.path is None or is_new_site:
            arguments["database"] = self._database_argument(base, path, is_new_site=is_new_site)
        if replacement := describe_replacement(base):
            self.notes.append(replacement)
        call = f"configure({', '.join(['globals()', *format_arguments(arguments)])})"
        return [*replacement_lines(base), call, *assignments]

    def _database_argument(self, base: SettingsInfo, path: Path, *, is_new_site: bool) -> str:
        """Return the database's path in a form that does not depend on the checkout's location."""
        project = self._survey.project
        database = self._database
        if not project.owns(database):
            if not is_new_site:
                self.notes.append(
                    f"{project.relative(path)} will contain the absolute path {database}, which "
                    "may not work on other computers. To avoid this, choose a path inside the "
                    "project with --database-file."
                )
                return str(database)
            # `configure_production()` moves only the files that are in the checkout.
            database = project.working_directory / database.name
        if base.base_dir and base.base_dir in path.parents:
            return Expression(f"BASE_DIR / {literal(os.path.relpath(database, base.base_dir))}")
        ancestor = next(parent for parent in path.parents if parent in database.parents)
        name = literal(database.relative_to(ancestor).as_posix())
        return Expression(f"{THIS_FILE}.parents[{path.parents.index(ancestor)}] / {name}")

    def _append(self, module: str, path: Path, statements: list[str]) -> None:
        all_statements = self._statements.setdefault(module, [])
        all_statements += statements
        imports = _imports_for(all_statements)
        original = self._originals.setdefault(module, Edit.of(path))
        if original.old is None:
            # The import comes first, so that it can explain a variable that the base requires.
            header = replace(original, new="\n".join([*imports, "\n"]).encode() + original.new)
            self.edits[module] = header.append(all_statements)
        else:
            if imports:
                original = original.append([f"{line}  # noqa: E402" for line in imports])
            self.edits[module] = original.append(all_statements)

    def _load(self, module: str) -> SettingsInfo:
        try:
            return self._survey.project.load_settings(module, self.edits)
        except InitError as error:
            # Don't show the lines. They don't work, and an invalid argument may contain a password.
            raise InitError(f"{module} would not load after the edit. {error}") from None

    def edits_in_order(self) -> list[Edit]:
        """Return the edits in an order in which every module loads after each write.

        The development settings are as late as possible, because a later run takes their call as
        proof that the other modules have been considered.
        """
        development = self._before.module
        independent = [
            module.name for module in self._survey.modules.others if development not in module.bases
        ]
        names = dict.fromkeys([*independent, development, *self.edits])
        return [self.edits[name] for name in names if name in self.edits]

    def describe_edits(self) -> str:
        """Return the lines that init would have added, for a user who adds them by hand."""
        paragraphs = []
        for edit in self.edits.values():
            name = self._survey.project.relative(edit.path)
            paragraphs.append(f"init would have added these lines to the end of {name}:")
            paragraphs.append(textwrap.indent(edit.added_text(), "    "))
        if self.edits:
            paragraphs.append(
                "If you add the lines yourself, import your data as described in the guide "
                "'Set up your project'."
            )
        return "\n\n".join(paragraphs)


def _imports_for(statements: list[str]) -> list[str]:
    functions = {line.partition("(")[0] for line in statements if line.startswith("configure")}
    imports = ["import pathlib"] if any(THIS_FILE in line for line in statements) else []
    if functions:
        imports.append(f"from raftdjango.settings import {', '.join(sorted(functions))}")
    return imports


def _has_features(info: SettingsInfo, names: frozenset[str]) -> bool:
    return info.database.is_replicated and names <= info.features and not info.missing_aliases


def plan_compression(settings: SettingsInfo, root: Path) -> tuple[list[str], list[str]]:
    """Return the lines to add to the production settings, and the notes for the user."""
    # The command `compress` fails if no template has the tag.
    if settings.compression is None or not _uses_tag(root):
        return [], []
    lines = [
        'COMPRESS_CSS_HASHING_METHOD = "content"  # All machines must produce the same files.',
        f'RAFTDJANGO["DEPLOY"]["BUILD"] = {literal(BUILD_COMMANDS)}  # noqa: F405',
    ]
    if settings.compression == "offline":
        return lines, []
    return ["COMPRESS_OFFLINE = True", *lines], [OFFLINE_NOTE]


def _uses_tag(root: Path) -> bool:
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = set(subdirectories) - {".git", "node_modules", "site-packages"}
        templates = [Path(directory, name) for name in names if name.endswith(".html")]
        if any(path.is_file() and b"endcompress" in path.read_bytes() for path in templates):
            return True
    return False
