"""Turns a plan into steps, in an order that leaves a working project after any failure.

The uploads are imported while the new settings exist only in memory, so the project keeps using its
old data until all copies are complete.

The adoption modifies the database in place, and the old settings must never write to the result,
because its triggers would not fire. The settings are therefore written first, and restored if the
adoption fails. If the process is killed in between, the backend rejects writes until the next run.
"""

from __future__ import annotations

import stat
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.init.database import list_migrations
from raftdjango.init.dialog import say
from raftdjango.init.errors import InitError
from raftdjango.init.open_files import reject_if_open
from raftdjango.init.progress import Progress
from raftdjango.init.requirements import RequirementsError
from raftdjango.init.text import read_if_exists
from raftdjango.node.applier import remove_database
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.init.plan import Plan
    from raftdjango.init.text import Edit


class Step(NamedTuple):
    description: str
    run: Callable[[], None]
    details: tuple[str, ...] = ()


class Execution:
    """The steps of a plan. The user confirms the same list that is then executed."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._project = plan.survey.project
        self._module = plan.survey.settings.module
        self._unwritten = dict(plan.settings.edits)
        self.steps = [*self._preparations(), *self._imports(), *self._switch()]

    def _preparations(self) -> Iterator[Step]:
        plan = self._plan
        if plan.other_edits or plan.requirements.steps:
            description = "Update the requirements."
            if plan.other_edits:
                description = self._describe_writing(plan.other_edits)
            yield Step(description, self._update_requirements, tuple(plan.requirements.steps))
        if self._module in plan.settings.edits:
            yield Step("Check the new settings.", partial(self._call, "reject_check_errors"))

    def _imports(self) -> Iterator[Step]:
        database = self._plan.database
        name = self._project.relative(database.path)
        if database.copies:
            yield Step(f"Copy the database to {name}.", self._copy_database)
        if directory := self._plan.features.upload_directory:
            yield Step(
                f"Import the uploads in {self._project.relative(directory)}, and keep the "
                "originals.",
                partial(self._import_uploads, directory),
            )

    def _switch(self) -> Iterator[Step]:
        database = self._plan.database
        sentences = []
        if edits := self._plan.settings.edits_in_order():
            sentences.append(self._describe_writing(edits))
        if database.adopts:
            name = self._project.relative(database.path)
            sentences.append(f"Adopt {name}, and keep a copy of the original.")
        if sentences:
            yield Step(" ".join(sentences), partial(self._write_settings_and_adopt, edits))
        if database.project_migrations:
            yield Step(
                "Apply all pending migrations, including the project's own "
                f"({list_migrations(database.project_migrations)}).",
                partial(self._call, "migrate", labels=None),
            )
        elif database.labels:
            yield Step(
                f"Apply the migrations of {', '.join(database.labels)}.",
                partial(self._call, "migrate", labels=database.labels),
            )

    def _describe_writing(self, edits: list[Edit]) -> str:
        return f"Write {', '.join(self._project.relative(edit.path) for edit in edits)}."

    def run(self) -> None:
        """Run all steps, and then the system checks."""
        try:
            _reject_modified_files(self._plan.edits)
            for number, step in enumerate(self.steps, 1):
                say(f"[{number}/{len(self.steps)}] {step.description}")
                step.run()
            Progress().write(self._project.root)
            self._call("check")
        except (InitError, RequirementsError, OSError) as error:
            state = "The project still uses its previous settings. " if self._unwritten else ""
            raise InitError(
                f"{error}\n\n{state}Fix the problem, and run the same init command to continue."
            ) from None

    def _call(self, step: str, **arguments: Any) -> None:
        """Run a step with the new settings, whether or not they have been written."""
        function = f"steps:{step}"
        self._project.call(function, self._module, self._unwritten, show_output=True, **arguments)

    def _record(self, **changes: Any) -> None:
        replace(Progress.read(self._project.root), **changes).write(self._project.root)

    def _update_requirements(self) -> None:
        edits = self._plan.other_edits
        try:
            _apply(edits)
            self._plan.requirements.finish(say)
        except BaseException:
            # The new requirements may name a wheel that was not built, or may not resolve.
            _revert(edits)
            raise

    def _copy_database(self) -> None:
        path = self._plan.database.path
        self._record(copy=str(path))
        # A copy from an earlier run is missing any writes that the project has made since then.
        remove_database(path)
        self._project.call(
            "steps:copy_database",
            self._module,
            show_output=True,
            path=path,
            may_change_values=self._plan.database.may_change_values,
        )

    def _import_uploads(self, directory: Path) -> None:
        files = _list_files(directory)
        # If the settings already use the storage, the site may add files between two runs.
        if "uploads" in self._plan.features.names:
            database = self._plan.settings.development.databases["files"].path
            if database and not database.exists():
                self._record(owns_uploads=True)
        self._call(
            "import_uploads",
            directory=directory,
            is_adopted=not self._plan.database.adopts,
            mirror=Progress.read(self._project.root).owns_uploads,
        )
        if _list_files(directory) != files:
            raise InitError(f"Another program changed {directory} during the import. Stop it.")

    def _write_settings_and_adopt(self, edits: list[Edit]) -> None:
        database = self._plan.database
        _reject_modified_files(edits)
        if database.adopts:
            reject_if_open(database.path)
        self._record(migrates_project=bool(database.project_migrations))
        try:
            _apply(edits)
            if database.adopts:
                self._call("adopt")
        except BaseException:
            if database.adopts and not adoption_instructions(database.path):
                self._finish_switch()  # The adoption had already been committed.
            else:
                _revert(edits)
            raise
        self._finish_switch()

    def _finish_switch(self) -> None:
        self._unwritten.clear()
        self._record(copy=None, owns_uploads=False)


def _apply(edits: list[Edit]) -> None:
    for edit in edits:
        _write(edit.path, edit.new)


def _revert(edits: list[Edit]) -> None:
    for edit in reversed(edits):
        if read_if_exists(edit.path) == edit.new:
            _write(edit.path, edit.old)


def _list_files(directory: Path) -> dict[Path, int]:
    return {path: path.lstat().st_mtime_ns for path in directory.rglob("*")}


def _reject_modified_files(edits: list[Edit]) -> None:
    for edit in edits:
        if read_if_exists(edit.path) != edit.old:
            raise InitError(f"{edit.path} was modified while init was running.")


def _write(path: Path, content: bytes | None) -> None:
    """Replace a file atomically and keep its permissions, or delete it if `content` is None."""
    path = path.resolve()
    if content is None:
        durable.remove(path)
        return
    with (
        durable.replacing(path, path.with_name(f".{path.name}.new")) as temporary_path,
        unsynced.open_file(temporary_path, "wb", 0o666) as file,
    ):
        if path.exists():
            temporary_path.chmod(stat.S_IMODE(path.stat().st_mode))
        file.write(content)
