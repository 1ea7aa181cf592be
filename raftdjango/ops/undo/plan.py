"""Works out what taking back some changes would write, and which rows have to stay as they are.

1. `journal.py` replays each database and records the writes since the change.
2. `collecting.py` derives each row's net effect, and looks for later writes to it.
3. `dependencies.py` checks the references, and relates the rows that need each other.
4. `Selection` narrows the plan to some models.
5. `trial.py` lets SQLite check the constraints. Conflicts spread, until a trial succeeds.

`applying.py` then sends the statements of that trial to the cluster.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections import defaultdict
from contextlib import ExitStack, closing, contextmanager
from functools import cache, reduce
from itertools import count, product
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.files.storage import FileSystemStorage
from django.utils.translation import gettext

from raftdjango.formats.sql.schema import fold_case, unique_indexes
from raftdjango.formats.system_tables.changes import ALL_TABLES
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.changes import ChangeKind
from raftdjango.ops.history.finding import find_undos
from raftdjango.ops.history.naming import TableNames
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.history.window import current_timeline
from raftdjango.ops.missing_rows.files import modification_time_ms
from raftdjango.ops.missing_rows.trees import find_trees
from raftdjango.ops.undo import conflicts
from raftdjango.ops.undo.applying import apply_plan
from raftdjango.ops.undo.collecting import Collector, leave_unrecorded_table
from raftdjango.ops.undo.dependencies import Dependencies
from raftdjango.ops.undo.journal import Journal
from raftdjango.ops.undo.references import auto_now_columns, file_fields, find_references
from raftdjango.ops.undo.rows import Action, Conflict, Counts, Reason, Step
from raftdjango.ops.undo.scope import Scope, not_undoable
from raftdjango.ops.undo.store import Store
from raftdjango.ops.undo.trial import Trial
from raftdjango.ops.undo.undone import EffectiveWrites
from raftdjango.storage.backend import bucket_of
from raftdjango.storage.tables import FILE_TABLE
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.ops.history.changes import Change
    from raftdjango.ops.history.collecting import Undo
    from raftdjango.ops.undo.applying import UndoResult
    from raftdjango.ops.undo.journal import StepProgress
    from raftdjango.ops.undo.rows import Row
    from raftdjango.utils.files.progress import ProgressCallback

RETRACING_TRIALS_MAX = 20
"""The number of trials after which all rows that still block each other count as conflicts."""
ROWS_PER_PROGRESS_REPORT = 1000


def no_step_progress(title: str) -> ProgressCallback:
    """Discard the progress of a step."""
    return no_progress


@contextmanager
def plan_undo(
    changes: Sequence[Change], models: Sequence[str] = (), progress: StepProgress = no_step_progress
) -> Iterator[UndoPlan]:
    """Yield the plan that takes back some changes as one. On exit, delete its scratch files.

    `models` narrows the undo to some model labels or table names. `progress` is called with the
    title of each step. Raise `OperationAborted` if the changes cannot be undone at all.
    """
    for change in changes:
        if change.kind is not ChangeKind.WRITE:
            raise not_undoable(change.id, is_alone=change.commit_count == 1)
    with scratch_directory() as directory, ExitStack() as resources:
        with _reporting_scratch_errors(directory):
            plan = UndoPlan(changes, models, directory, resources)
        plan.replan(progress)
        if any(conflict.later for conflict in plan.conflicts()) and plan.read_other_undos():
            plan.replan(progress)
        yield plan


class UndoPlan:
    """What an undo would write if the databases were still at `indexes`."""

    def __init__(
        self,
        changes: Sequence[Change],
        models: Sequence[str],
        directory: Path,
        resources: ExitStack,
    ) -> None:
        self.changes = tuple(changes)
        self.models = tuple(models)
        self.origin_ids = tuple(dict.fromkeys(change.origin_id for change in changes))
        self.directory = directory
        self.references = find_references()
        self.outside_files = OutsideFiles()
        self.counts: dict[tuple[str, str], Counts] = {}
        """The numbers of rows by alias and case-folded table."""
        self.digest = ""
        """Identifies what the undo would write, apart from `auto_now` columns."""
        tables = {fold_case(table) for change in changes for table in change.tables}
        self._selection = Selection(models, {*tables, FILE_TABLE}) if models else None
        self._resources = resources
        self._store = resources.enter_context(closing(Store(directory / "plan.sqlite3")))
        self._journals: dict[str, Journal] = {}
        self._other_undos: dict[bytes, Undo] = {}
        self._consulted: dict[str, set[str]] = {}
        self._fragile: dict[str, set[str]] = {}
        """The tables in which any write may affect the plan, by alias."""
        self._has_current_references = True

    # The preview

    @property
    def total(self) -> Counts:
        """The numbers of rows in all tables."""
        return reduce(Counts.plus, self.counts.values(), Counts())

    def rows(self, table: str | None = None) -> Iterator[Row]:
        """Yield the rows, with or without a conflict, of all tables or of a case-folded one."""
        return self._store.rows() if table is None else self._store.rows_of(table)

    def conflicts(self) -> Iterator[Conflict]:
        """Yield the conflicts, beginning with those that cause the others."""
        return (row.conflict for row in self._store.left_rows() if row.conflict)

    def advise(self, conflict: Conflict) -> str:
        """Say how an operator can resolve a conflict, or return "" if it follows from another."""
        alias = conflict.row.alias
        first_commit = min(change.commits[alias][0] for change in self._changes_in(alias))
        return conflicts.advise(conflict, first_commit)

    def _changes_in(self, alias: str) -> list[Change]:
        return [change for change in self.changes if change.commits.get(alias)]

    # What writing the plan needs

    @property
    def aliases(self) -> list[str]:
        """The databases that have rows to write."""
        return sorted({alias for (alias, _), counts in self.counts.items() if counts.writes})

    @property
    def indexes(self) -> dict[str, int]:
        """The log index up to which the plan knows each database that it depends on."""
        return {alias: journal.index for alias, journal in self._journals.items()}

    def tables(self, alias: str) -> frozenset[str]:
        """Return the case-folded tables of a database in which a write could alter the plan."""
        return frozenset(self._journals[alias].written_tables).union(self._consulted.get(alias, ()))

    def copy(self, alias: str) -> sqlite3.Connection:
        """Return a connection to the replayed copy of a database."""
        return self._journals[alias].copy

    def chunks(self, alias: str, content: str) -> Iterator[tuple[int, bytes]]:
        """Yield the offsets and chunks of a file that the change removed, even if it was purged."""
        return self._journals[alias].chunks(content)

    def steps(self, alias: str) -> Iterator[Step]:
        """Yield a database's statements. Their order suits all constraints but foreign keys."""
        tables = self._journals[alias].tables
        for row, temporary, may_commit in self._store.steps(alias):
            values = temporary or row.before
            yield Step(row, tables[row.id.table], values, bool(temporary), may_commit)

    # Planning

    def apply(self, **options: Any) -> UndoResult:
        """Write the plan as one new change. The options are those of `apply_plan()`."""
        return apply_plan(self, **options)

    def catch_up(self, progress: StepProgress = no_step_progress) -> None:
        """Take the archive's latest writes into account. This may change the whole plan."""
        results = [self.read_archive(alias, progress) for alias in self._journals]
        if (self._other_undos and self.read_other_undos()) or any(results):
            self.replan(progress)

    def read_other_undos(self) -> bool:
        """Find the undos that a journal has not seen, and return whether they call for `replan()`.

        This reads the archives of all databases, so it is worthwhile only if there are conflicts.
        """
        journals = self._journals
        since_ms = min(change.time_ms for change in self.changes)
        found = find_undos(since_ms, journals.keys() if len(journals) == 1 else ())
        earlier = self._other_undos
        self._other_undos = {
            origin_id: undo
            for origin_id, undo in found.items()
            if origin_id not in self.origin_ids
            and any(origin_id not in journal.undos for journal in journals.values())
        }
        return self._other_undos != earlier

    def read_archive(self, alias: str, progress: StepProgress, last: int | None = None) -> bool:
        """Call `advance()` with the archive's entries up to a log index, or with all of them."""
        timeline = current_timeline(alias)
        if timeline.name != self._journals[alias].timeline_name:
            raise OperationAborted(
                gettext(
                    "The database %(alias)s has been recovered since the preview. Find the change "
                    "in the history again."
                )
                % {"alias": alias}
            )
        start = self._journals[alias].index
        last = last or timeline.end.last
        report = progress(gettext("Looking for later writes"))
        entries = timeline.entries(start + 1, last)
        return self.advance(alias, entries, lambda index: report(index - start, last - start))

    def advance(
        self,
        alias: str,
        entries: Iterable[FeedEntry],
        report: Callable[[int], None] = lambda index: None,
    ) -> bool:
        """Replay a database's next entries, and return whether they call for `replan()`."""
        journal = self._journals[alias]
        step = journal.next_step()
        migrated = set(journal.migrated)
        with _reporting_scratch_errors(self.directory):
            changed = journal.advance(entries, report)
            if not self.digest:
                return True
            if ALL_TABLES in changed or journal.migrated != migrated:
                self._has_current_references = False
                return True
            tables = self.tables(alias) & journal.logs.keys()
            return not changed.isdisjoint(self._fragile.get(alias, ())) or any(
                journal.logs[table].has_notable_write(step) for table in tables
            )

    def replan(self, progress: StepProgress = no_step_progress) -> None:
        """Make the plan from the journals. It is slow only if it needs another database."""
        if not self._has_current_references:
            self.references = find_references()
            self._has_current_references = True
        with _reporting_scratch_errors(self.directory):
            self._plan(progress)

    def _journal(self, alias: str, progress: StepProgress) -> Journal:
        """Return a database's journal. Databases are replayed only if the plan needs them."""
        if alias not in self._journals:
            timeline = current_timeline(alias)
            scope = Scope(alias, timeline, self.changes, self.references)
            path = self.directory / f"copy-{len(self._journals)}.sqlite3"
            journal = Journal(scope, timeline, path, progress)
            self._journals[alias] = self._resources.enter_context(closing(journal))
            self.read_archive(alias, progress)
        return self._journals[alias]

    def _plan(self, progress: StepProgress) -> None:
        auto_now = auto_now_columns()
        writes_in = cache(
            lambda alias: EffectiveWrites(
                self._journal(alias, progress), auto_now, self._other_undos
            )
        )
        store = self._store
        store.clear()
        self._collect([writes_in(alias) for alias in self._written_aliases()], progress)
        self.outside_files.leave_replaced(store, min(change.time_ms for change in self.changes))
        dependencies = Dependencies(store, self.references, writes_in)
        tick = _ticker(progress(gettext("Checking the references")), len(store))
        for alias, table in store.tables():
            dependencies.check(alias, table, tick)
        self._consulted = dependencies.consulted
        self._fragile = dependencies.fragile
        trees = find_trees()
        for alias, table in store.tables():
            if table in trees or unique_indexes(self.copy(alias), table):
                self._fragile[alias].add(table)
        if self._selection:
            store.select(self._selection.numbers(store, self._journals))
        self._try([writes_in(alias) for alias in self._written_aliases()], progress)
        store.mark_incomplete()
        self._summarize(auto_now)

    def _written_aliases(self) -> list[str]:
        """Return the databases in which the changes have written to a table that can be undone."""
        never_undone = never_undone_tables()
        return sorted(
            {
                alias
                for change in self.changes
                for alias, counts in change.counts.items()
                if not never_undone.issuperset(map(fold_case, counts))
            }
        )

    def _collect(self, databases: Sequence[EffectiveWrites], progress: StepProgress) -> None:
        trees = find_trees()
        estimate = sum(count.rows for change in self.changes for count in change.tables.values())
        tick = _ticker(progress(gettext("Comparing the rows")), estimate)
        for writes in databases:
            journal = writes.journal
            unrecorded = journal.unrecorded_tables()
            for table in sorted(unrecorded):
                leave_unrecorded_table(self._store, journal.alias, table)
            for table in sorted(journal.written_tables & journal.logs.keys() - unrecorded):
                collector = Collector(writes, table, self._store)
                collector.collect(tick)
                if table in trees:
                    collector.group_tree(trees[table])

    def _try(self, databases: Sequence[EffectiveWrites], progress: StepProgress) -> None:
        tick = _ticker(progress(gettext("Trying the undo on a copy")), len(self._store))
        for attempt in count():
            self._store.spread_conflicts()
            self._store.clear_steps()
            may_retrace = attempt < RETRACING_TRIALS_MAX
            trials = (Trial(writes, self._store) for writes in databases)
            if all(trial.run(tick, may_retrace=may_retrace) for trial in trials):
                return

    def _summarize(self, auto_now: Mapping[str, Collection[str]]) -> None:
        self.counts = self._store.counts()
        digest = hashlib.sha256()
        for alias in self.aliases:
            for _, row, *_ in self._store.items_to_write(alias):
                ignored = auto_now.get(row.id.table, ())
                values = [item for item in (row.before or {}).items() if item[0] not in ignored]
                digest.update(repr((*row.id, row.action.value, values)).encode())
        self.digest = digest.hexdigest()


def _ticker(progress: ProgressCallback, total: int) -> Callable[[], None]:
    """Return a function to call for each row. `total` may be an estimate."""
    numbers = count(1)

    def tick() -> None:
        done = next(numbers)
        if done % ROWS_PER_PROGRESS_REPORT == 0:
            progress(min(done, total), total)

    return tick


@contextmanager
def _reporting_scratch_errors(directory: Path) -> Iterator[None]:
    try:
        with reporting_full_disk(directory):
            yield
    except sqlite3.Error as error:
        raise OperationAborted(
            gettext("Could not process the temporary databases in %(path)s: %(error)s.")
            % {"path": directory, "error": error}
        ) from error


class Selection:
    """Some models, or tables without a model."""

    def __init__(self, labels: Iterable[str], other_tables: Collection[str]) -> None:
        """Raise `UsageError` if a label is neither a model, nor a model's table or another one."""
        self._tables: set[str] = set()
        self._shared_tables: dict[str, list[tuple[str, str]]] = defaultdict(list)
        """The inherited tables, with the column that has an object's key and the model's table."""
        names = TableNames()
        for label in labels:
            if model := _find_model(label) or names.model(label):
                self._add_model(model._meta.concrete_model)
            elif fold_case(label) in other_tables:
                self._tables.add(fold_case(label))
            else:
                raise UsageError(
                    gettext(
                        "There is no model or table %(label)r. Use a model's label, such as "
                        "shop.Order."
                    )
                    % {"label": label}
                )

    def _add_model(self, model: Any) -> None:
        for subclass in apps.get_models():
            if issubclass(subclass, model):
                self._tables.add(_table(subclass))
                self._tables.update(table for table, _ in _link_tables(subclass))
        for parent in model._meta.get_parent_list():
            for table, column in [(_table(parent), parent._meta.pk.column), *_link_tables(parent)]:
                self._shared_tables[table].append((column, _table(model)))

    def numbers(self, store: Store, journals: Mapping[str, Journal]) -> Iterator[int]:
        """Yield the selected rows, without those that they select in turn."""
        for alias, table in store.tables():
            if table in self._tables or table in self._shared_tables:
                for item in store.items(alias, table):
                    if table in self._tables or self._is_of_subclass(item.row, journals[alias]):
                        yield item.number

    def _is_of_subclass(self, row: Row, journal: Journal) -> bool:
        values = (row.before if row.action is Action.RESTORE else row.now) or {}
        return any(
            journal.row(journal.tables[subclass], (values.get(column),))
            for column, subclass in self._shared_tables[row.id.table]
            if subclass in journal.tables
        )


def _link_tables(model: Any) -> Iterator[tuple[str, str]]:
    """Yield the tables of a model's own many-to-many fields, each with its column for the model."""
    for field in model._meta.local_many_to_many:
        through = field.remote_field.through
        if through and through._meta.auto_created:
            yield _table(through), field.m2m_column_name()


def _find_model(label: str) -> Any:
    try:
        return apps.get_model(label)
    except (LookupError, ValueError):
        return None


def _table(model: Any) -> str:
    return fold_case(model._meta.db_table)


class OutsideFiles:
    """The files in all storages other than `ReplicatedStorage`.

    A row stores only the name of its file, and a later upload can take that name. The log knows
    nothing about the files on a disk or in a bucket, so their modification time has to tell.
    """

    def __init__(self) -> None:
        self._remote_times: dict[tuple[object, str], int | None] = {}
        """Each remote file is looked up once, because a plan is made again under the write lock."""

    def leave_replaced(self, store: Store, since_ms: int) -> None:
        """Record a conflict for each row whose earlier file has been written since a time."""
        for (alias, table), (field_table, field) in product(store.tables(), file_fields()):
            if table != field_table or bucket_of(field.storage):
                continue
            for number, row, *_ in store.items(alias, table):
                name = (row.before or {}).get(field.column)
                is_own_file = isinstance(name, str) and name not in ("", field.default)
                if is_own_file and (self.time_ms(field, str(name)) or 0) > since_ms:
                    store.leave(number, Conflict(row.id, Reason.FILE_REPLACED, (field.column,)))

    def time_ms(self, field: Any, name: str) -> int | None:
        """Return a file's modification time, None if it is missing, or 0 if the time is unknown."""
        if isinstance(field.storage, FileSystemStorage):
            return modification_time_ms(field.storage, name)
        if (field, name) not in self._remote_times:
            self._remote_times[field, name] = _ask_storage(field, name)
        return self._remote_times[field, name]


def _ask_storage(field: Any, name: str) -> int | None:
    try:
        if not field.storage.exists(name):
            return None
        return int(field.storage.get_modified_time(name).timestamp() * 1000)
    except NotImplementedError:
        return 0
    except Exception as error:  # Each storage has its own exceptions.
        raise OperationAborted(
            gettext(
                "The storage of %(field)s could not tell whether a file has been replaced: "
                "%(error)s. Run the undo again when the storage is available."
            )
            % {"field": field, "error": error}
        ) from error
