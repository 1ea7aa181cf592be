"""The operations that replace the cluster's data, or bring some of it back."""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.client.local_database import has_project_tables, local_state
from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.entries import RESTORE_LEVEL
from raftdjango.exceptions import ReplicationError
from raftdjango.ops import clone, empty_machine
from raftdjango.ops.adopt_in_place import adopt_in_place, is_unadopted_own_file, needs_adopting
from raftdjango.ops.as_of import wait_for_archive
from raftdjango.ops.audit_trail import note
from raftdjango.ops.backup_storage import downloaded, find_storage
from raftdjango.ops.errors import CommandRefused, WrongUsage
from raftdjango.ops.missing_rows.files import databases_of_files
from raftdjango.ops.missing_rows.scratch import planned
from raftdjango.ops.missing_rows.writing import RowWriter
from raftdjango.ops.nightly_files import newest_file
from raftdjango.ops.recover import node_stopped
from raftdjango.ops.restore import begin_restore
from raftdjango.ops.restore_preview import preview, reading
from raftdjango.ops.restored_tasks import prepare_tasks
from raftdjango.ops.shard_files import check_keys, has_all_keys_of
from raftdjango.ops.status import Unreachable, get_status, wait_for_leader
from raftdjango.ops.undo import FILES_KEPT, WayBack, keep_way_back
from raftdjango.ops.verbs import backup_text as text
from raftdjango.ops.verbs.backups import ARCHIVE, AS_OF, STORAGE, TIMELINE, FileOperation, scratch
from raftdjango.ops.verbs.formatting import plain, shell_word
from raftdjango.ops.verbs.operation import YES, Argument, Operation
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.system_tables.schema import AppliedState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.ops.restore import PendingRestore

REPLACES = (
    "Replaces the database of all nodes by an ordinary SQLite file, while the cluster runs. "
    "Shows first what that changes, and asks if data would be lost."
)
FORMING_S = 30.0
"""How long a machine without tables waits for its cluster, which may have just been started."""
STARTING = "Nothing was changed, since this machine's raftnode is starting. Run the command again."
HOLD_TASKS = Argument(
    "--hold-tasks",
    action="store_true",
    help="do not run the backup's Celery tasks again, but move them to the dead-letter queue",
)


class Restore(FileOperation):
    verb = "restore"
    help = "put all nodes back to a backup or an earlier moment, or bring back deleted rows"
    description = f"{REPLACES} With --as-of, the archive takes the place of the file."
    arguments = (
        Argument("file", nargs="?", help="a backup"),
        Argument(
            "--all",
            action="store_true",
            help="all replicated databases, from a folder of backups or with --as-of; also on "
            "empty machines whose raftnodes have not been started",
        ),
        Argument(
            "--missing-rows",
            nargs="+",
            default=[],
            metavar="TABLE",
            help="only bring back the rows that are gone from these tables or models, with their "
            "children, and keep all later writes",
        ),
        Argument(
            "--skip-conflicts",
            action="store_true",
            help="with --missing-rows: go on without the rows that cannot come back",
        ),
        Argument(
            "--trust-migrations",
            action="store_true",
            help="with --missing-rows: the data migrations since then leave these tables alone, or "
            "convert each row without regard to other rows",
        ),
        *(HOLD_TASKS, AS_OF, ARCHIVE, TIMELINE, STORAGE, YES),
    )
    after_interrupt = f"{Operation.after_interrupt} To finish it, run the command again."

    @property
    def for_all(self) -> str | None:
        options = self.options
        if self.verb != Restore.verb:
            return None
        command = "restore" + " FOLDER" * bool(options.file) + " --all"
        if options.hold_tasks:
            command += " --hold-tasks"
        return "" if options.missing_rows else command + self.source_for_all()

    def run(self) -> None:
        options = self.options
        if (options.file is None) == (options.as_of is None):
            raise WrongUsage(
                "Name either a backup or a moment: restore FILE, or restore --as-of TIME. Put a "
                "file before --missing-rows."
            )
        if options.hold_tasks and options.missing_rows:
            raise WrongUsage("--missing-rows restores no tasks. Leave out --hold-tasks.")
        self.check_usage()
        if options.all and self._is_before_first_start():
            self._begin_site()
        elif options.all:
            self._restore_all()
        else:
            with begin_restore(self.alias, timeout_s=options.timeout) as restore:
                if options.missing_rows:
                    self._restore_rows(restore)
                else:
                    self._restore_whole(restore)
        self.dialog.report(self.result)

    def _is_before_first_start(self) -> bool:
        try:
            get_status(self.alias, timeout_s=self.options.timeout, may_start=True)
        except Unreachable:
            if empty_machine.is_empty_machine():
                return True
            raise
        return False

    def _begin_site(self) -> None:
        """Give the data to the machine with the lowest id. Have any other wait for that one."""
        options, dialog, settings = self.options, self.dialog, get_settings()
        me, first, new = settings.node_id, min(settings.nodes), {}
        with node_stopped(STARTING), clone.work_folder() as folder:
            empty_machine.check_no_cluster_runs()
            if me != first:
                clone.replace_files({})
                raise Unreachable(
                    f"The site is not back before this command has run on {first}, which takes the "
                    f"data. {me} will wait for them, so you can start it now: manage.py raftnode"
                )
            if options.as_of:
                self.choose_site(must_be_sure=True, is_member=False)
            for part in self.for_each(self.aliases, options.file):
                alias, checking = part.alias, dialog.step("Checking the file")
                self.result[alias] = part.result = {"index": None}
                dialog.say(f"Database {alias}:")
                with self._naming(alias), part._source() as source:
                    new[alias] = clone.make_database(
                        alias, source, folder, checking, is_same_site=True
                    )
                about_tasks = part._prepare_tasks(Path(":memory:"), new[alias])
                changes = preview(Path(":memory:"), new[alias])
                part.result.update(tables=[each._asdict() for each in changes], away=[], undo=None)
                rows = sum(each.after or 0 for each in changes)
                dialog.say(f"It gets the {rows:,} rows of {part._name()}.")
                for paragraph in about_tasks:
                    dialog.say(paragraph)
            dialog.confirm(f"No cluster runs. Begin a new one on {me}, with these data?")
            empty_machine.check_no_cluster_runs()
            clone.replace_files(new)
            for alias in new:
                self.result[alias]["index"] = (
                    local_state(new[alias]) or AppliedState()
                ).applied_index
                note(alias, "restore", f"The site was restored on {me}, as a new cluster.")
        dialog.say(f"The site is back on {me}. Start its raftnode: manage.py raftnode")
        if len(settings.nodes) > 1:
            dialog.say(
                "The other machines join it when they start. One that may start before this one "
                "needs this command too, so that it waits."
            )

    def _file_in(self, folder: Path, alias: str) -> Path:
        """Return the file of `backup --all`, or else the newest of the nightly maintenance."""
        file = super()._file_in(folder, alias)
        if self.options.storage is not None or os.path.exists(file):  # noqa: PTH110 - never raises
            return file
        return newest_file(folder, group_of(alias)) or file

    def _restore_whole(self, restore: PendingRestore) -> None:
        alias, is_alone = self.alias, len(replicated_aliases()) == 1
        # Tables alone do not make this cluster the site. One without any reads another's anyway.
        may_be_empty = is_alone or has_project_tables(database_path(alias))
        if self.options.as_of and not self.options.timeline and may_be_empty:
            self.choose_site(must_be_sure=is_alone or alias == DEFAULT_DB_ALIAS)
        has_rows = self._prepare(restore)
        if others := databases_of_files(alias, restore.path):
            self.dialog.say(
                f"The uploaded files in {', '.join(others)} stay as they are, so restored rows may "
                "name files that are gone, or are other files now. restore --all takes them too."
            )
        if has_rows:
            self.dialog.confirm(f"Replace the database of all nodes by that of {self._name()}?")
        self._replace(restore, self._send(restore))

    def _await_cluster(self) -> None:
        self.options.timeout = timeout_s = max(self.options.timeout, FORMING_S)
        try:
            wait_for_leader(self.alias, timeout_s=timeout_s, level=RESTORE_LEVEL)
        except CommandRefused as refusal:
            if not empty_machine.is_empty_machine():
                raise
            raise CommandRefused(
                f"{refusal} Start the other raftnodes, and run the command again. If it has told "
                "them to wait for this machine, stop this one's raftnode first."
            ) from refusal

    def _restore_all(self) -> None:
        """Restore all databases. None is replaced before the members have the files of all."""
        options, say = self.options, self.dialog.say
        if not any(has_project_tables(database_path(alias)) for alias in self.aliases):
            self._await_cluster()
        if options.as_of:
            self.choose_site(must_be_sure=True)
        # The keys come first, so that no shard ever has rows whose key counts as new.
        aliases = sorted(self.aliases, key=lambda alias: alias != KEYS_ALIAS)
        restores, digests, has_rows = {}, {}, False
        with ExitStack() as stack:
            for part in self.for_each(aliases, self.options.file):
                self.result[part.alias] = part.result = {"index": None}
                with self._naming(part.alias):
                    say(f"Database {part.alias}:")
                    restore = begin_restore(part.alias, timeout_s=self.options.timeout)
                    pending = restores[part] = stack.enter_context(restore)
                    has_rows |= part._prepare(pending)
                    if part.alias == KEYS_ALIAS and has_all_keys_of(pending.path):
                        say("It stays as it is, since it has all keys of the backup.")
                        del restores[part]
                    elif part.alias == KEYS_ALIAS:
                        check_keys(pending.path)
                        say("It gets the keys of the backup.")
            if has_rows:
                self.dialog.confirm("Replace these databases on all nodes?")
            # Sending checks the keys again, so it does that just before they are replaced.
            for part, pending in reversed(restores.items()):
                with self._naming(part.alias):
                    digests[part] = part._send(pending)
            for part, pending in restores.items():
                with self._naming(part.alias):
                    say(f"Database {part.alias}:")
                    part._replace(pending, digests[part])

    @contextmanager
    def _naming(self, alias: str) -> Iterator[None]:
        """Enclose a step of `restore --all` for one database, and name it in a refusal."""
        try:
            yield
        except (CommandRefused, ArchiveError, ReplicationError) as error:
            done = ", ".join(each for each, result in self.result.items() if result["index"])
            so_far = f"Only these are restored: {done}." if done else "No other was restored."
            raise CommandRefused(f"Database {alias}: {error}\n{so_far}") from error

    @contextmanager
    def _source(self) -> Iterator[Path]:
        """Yield the backup that is to be restored."""
        options = self.options
        if options.as_of:
            with scratch() as folder:
                self.write_as_of(folder / "as-of.sqlite3")
                yield folder / "as-of.sqlite3"
        elif options.storage is not None:
            fetching = self.dialog.step("Fetching the file")
            with downloaded(find_storage(options.storage), options.file, fetching) as path:
                yield path
        else:
            yield Path(options.file)

    def _prepare(self, restore: PendingRestore) -> bool:
        """Check the backup, and show what it changes. Return whether it replaces any rows."""
        needs_backup = self.alias != KEYS_ALIAS and not get_settings().archive
        if needs_backup and has_project_tables(database_path(self.alias)):
            restore.check.begin()
        with self._source() as source:
            restore.prepare(source, self.dialog.step("Checking the file"))
        self.dialog.begin("Comparing it with the database")
        about_tasks = self._prepare_tasks(database_path(self.alias), restore.path)
        changes = preview(database_path(self.alias), restore.path)
        self.result["tables"] = [each._asdict() for each in changes]
        if not (self.options.all and self.alias == KEYS_ALIAS):  # It never loses a row.
            self.dialog.say(text.format_preview(changes))
        for paragraph in about_tasks:
            self.dialog.say(paragraph)
        return any(change.before for change in changes)

    def _prepare_tasks(self, database: Path, new: Path) -> list[str]:
        """Apply `--hold-tasks` to the file `new`, and describe what becomes of Celery's tasks."""
        with reading(database):
            tasks = prepare_tasks(database, new, hold=self.options.hold_tasks)
        self.result["tasks"] = tasks.as_json()
        return text.format_tasks(tasks)

    def _name(self) -> str:
        return self.options.file or f"log index {self.result['as_of']['index']}"

    def _send(self, restore: PendingRestore) -> bytes:
        """Send the prepared file to the members, and return its digest."""
        steps = map(self.dialog.step, ("Reading the file", "Sending it to the members"))
        digest, self.result["away"] = restore.send(*steps)
        return digest

    def _replace(self, restore: PendingRestore, digest: bytes) -> None:
        # Keys are never taken back, so a command to undo their restore would be refused.
        way_back = WayBack() if self.alias == KEYS_ALIAS else self._keep_way_back(restore)
        self.dialog.begin("Replacing the database")
        index = self.result["index"] = restore.commit(digest)
        for failure in self.result["away"]:
            self.dialog.say(f"{failure}. It will take another member's copy.")
        self.dialog.say(
            f"The database of every node is now that of {self._name()}, from log index {index:,} "
            "on. Transactions that were under way during the change raise TransactionConflict; the "
            "application can run them again."
        )
        self._say_way_back(way_back, index)

    def _restore_rows(self, restore: PendingRestore) -> None:
        alias, options, say = self.alias, self.options, self.dialog.say
        with (
            self._source() as source,
            scratch() as folder,
            planned(
                connections[alias],
                source,
                options.missing_rows,
                folder,
                confirm_migrations=self._confirm_migrations,
                trust_migrations=options.trust_migrations,
                progress=self.dialog.step("Comparing"),
                moment_ms=self.moment_ms,
            ) as plan,
        ):
            tables = [each._asdict() for each in plan.tables]
            self.result.update(
                index=None, tables=tables, notes=plan.notes, conflicts=plan.conflicts
            )
            say(text.format_plan(plan))
            if plan.conflicts and not options.skip_conflicts:
                raise CommandRefused(
                    f"Nothing was changed. {text.format_conflicts(plan)}\nChange or delete what is "
                    "in their way, or add --skip-conflicts to bring back the others."
                )
            if plan.conflicts:
                say(text.format_conflicts(plan))
            if not any(each.restored for each in plan.tables):
                say("There are no rows to bring back. Nothing was changed.")
                return
            self.dialog.confirm("Bring these rows back?")
            way_back = self._keep_way_back(restore)
            written = RowWriter(alias, plan).write(self.dialog.step("Writing"))
        self.result.update(written._asdict(), index=written.indexes[0])
        names = ", ".join(plain(each.name) for each in plan.tables if each.restored)
        note(alias, "restore", f"Missing rows of {names} were brought back: {written.rows:,}.")
        relinked = f", and {written.relinked:,} linked again" if written.relinked else ""
        say(
            f"Rows brought back: {written.rows:,}{relinked}, from log index "
            f"{written.indexes[0]:,} on. All later writes are kept."
        )
        if written.altered:
            say(f"Triggers have changed the values of {written.altered:,} of these rows.")
        self._say_way_back(way_back, written.indexes[0])

    def _confirm_migrations(self, names: list[str]) -> None:
        self.result["migrations"] = names
        self.dialog.say(f"The cluster has had these migrations since: {plain(', '.join(names))}.")
        self.dialog.confirm("Run them on a copy of the earlier database, so that its rows fit?")

    def _keep_way_back(self, restore: PendingRestore) -> WayBack:
        steps = map(self.dialog.step, ("Checking the present database", "Keeping a copy of it"))
        try:
            return keep_way_back(self.alias, restore.size, restore.check, *steps)
        except CommandRefused as refusal:
            restore.check.close()
            self.dialog.warn(f"This restore cannot be undone. {refusal}", is_error=True)
            self.dialog.confirm("Go on all the same?")
            return WayBack()

    def _say_way_back(self, way_back: WayBack, index: int) -> None:
        """Say how to undo the restore whose first entry is at `index`."""
        alias, say = self.alias, self.dialog.say
        command = partial(text.restore_command, database=self.options.database)
        undo = None
        if way_back.timeline is not None:
            has_rivals, is_archived = True, False
            with suppress(ArchiveError):  # The restore is done, whatever the archive does now.
                is_archived = wait_for_archive(alias, way_back.timeline, index - 1)
                has_rivals = len(open_archive(group_of(alias)).names()) > 1
            undo = command("--as-of", index - 1, timeline=has_rivals and way_back.timeline.name)
            if not is_archived:
                say("The archive still lacks the last entries: see manage.py raftctl status.")
        elif way_back.file is not None:
            undo = command(way_back.file)
            say(
                f"The database as of index {way_back.file_index:,} is kept in {way_back.file}. "
                f"Delete it when all is well. Only the last {FILES_KEPT} such files stay."
            )
        self.result["undo"] = undo
        if undo:
            say(f"To undo this restore, and all writes that follow it:\n    {undo}")


class Adopt(Operation):
    verb = "adopt"
    help = "begin a cluster with the database of a Django project"
    description = (
        "Without a file: makes the ordinary database in DATABASES a replicated one, and keeps the "
        f"original beside it. With a file: {REPLACES}"
    )
    arguments = (
        Argument("file", nargs="?", help="its database (default: the one in DATABASES)"),
        *(HOLD_TASKS, STORAGE, YES),
    )

    @property
    def for_all(self) -> str | None:
        return None if self.options.file is None else ""

    def run(self) -> None:
        file, storage = self.options.file, self.options.storage
        restore = self.part(Restore, self.alias)
        restore.check_usage()
        if file is None:
            self._adopt_in_place(self.aliases)
        elif storage is None and is_unadopted_own_file(self.alias, Path(file)):
            self._adopt_in_place([self.alias])
        else:
            restore.run()
        named = f" --database {shell_word(self.alias)}" if self.options.database else ""
        self.dialog.say(
            "Next, run the migrations that this database lacks, on any machine: "
            f"manage.py migrate{named}."
        )

    def _adopt_in_place(self, aliases: list[str]) -> None:
        if self.options.hold_tasks:
            raise WrongUsage(
                "--hold-tasks works only when another file replaces the database. Leave it out, "
                "and cancel unwanted tasks with `celery queues --cancel` before you start workers."
            )
        dialog, done = self.dialog, []
        for alias in filter(needs_adopting, aliases):
            database, original, old_log = adopt_in_place(alias, dialog.step("Checking the file"))
            done.append({"database": str(database), "original": str(original)})
            dialog.say(f"{database} is adopted. The original is kept as {original}.")
            if old_log is not None:
                dialog.say(f"An earlier log is in {old_log}. Delete it when all is well.")
        dialog.report({"adopted": done})
        if not done:
            files = ", ".join(str(database_path(alias)) for alias in aliases)
            dialog.say(
                f"There is nothing to adopt in {files}: it is empty, or adopted already. To bring "
                "in another file, name it: manage.py raftctl adopt FILE."
            )
