"""The verbs of `raftctl` about files: the database as a whole, out of the cluster and in."""

from __future__ import annotations

import json as json_format
import shutil
import sys
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from django.template.defaultfilters import filesizeformat

from raftdjango.conf import database_path, replicated_aliases
from raftdjango.management.progress import Progress
from raftdjango.management.tables import table
from raftdjango.ops.backup import back_up, check_source
from raftdjango.ops.backup_storage import check_free, fetched, find_storage, put
from raftdjango.ops.members import CommandRefused
from raftdjango.ops.preview import TableChange, changes
from raftdjango.ops.recover import check_others, look, recover, stopped_node
from raftdjango.ops.restore import incoming
from raftdjango.ops.verify import resync, verify

if TYPE_CHECKING:
    from argparse import ArgumentParser, _SubParsersAction

    from django.core.management.base import OutputWrapper

STANDARD_OUTPUT = "-"
STORAGE_HELP = "the file is not on this machine, but in this storage of STORAGES"
RESYNC_S = 600.0


def add_file_verbs(verbs: _SubParsersAction[Any], common: ArgumentParser) -> None:
    """A parser for each verb of `FileVerbs`."""
    backup = verbs.add_parser(
        "backup",
        parents=[common],
        help="write the database to an ordinary SQLite file",
        description="Writes the database to an ordinary SQLite file, while the cluster runs.",
    )
    backup.add_argument("file", help="where to; - for standard output")
    backup.add_argument("--storage", metavar="ALIAS", help=STORAGE_HELP)
    for verb, text, what in (
        ("restore", "replace the database of all nodes by an ordinary SQLite file", "a backup"),
        ("adopt", "begin a cluster with the database of a Django project", "its database"),
    ):
        bringing = verbs.add_parser(
            verb,
            parents=[common],
            help=text,
            description="Replaces the database of all nodes by an ordinary SQLite file, while the cluster runs. "
            "Shows first what that changes, and asks if data would be lost.",
        )
        bringing.add_argument("file", help=what)
        bringing.add_argument("--storage", metavar="ALIAS", help=STORAGE_HELP)
        bringing.add_argument("--yes", action="store_true", help="do not ask")
    verbs.add_parser(
        "verify",
        parents=[common],
        help="compare the members' databases",
        description="Compares the tables of all members as of one log index, while the cluster runs. Ends with 1 "
        "if some differ, or if a member does not answer.",
    )
    resyncing = verbs.add_parser(
        "resync",
        parents=[common],
        help="have this machine copy another member's database",
    )
    resyncing.add_argument("--yes", action="store_true", help="do not ask")
    recovering = verbs.add_parser(
        "recover",
        parents=[common],
        help="begin a new cluster with this machine alone, after most members are gone for good",
        description="Begins a new cluster with this machine alone, from the data that it has. This is for when most "
        "members are gone for good. Stop this machine's raftnode first.",
    )
    recovering.add_argument("--yes", action="store_true", help="do not ask")


class FileVerbs:
    """A part of the command `raftctl`."""

    stdout: OutputWrapper
    stderr: OutputWrapper

    def handle_backup(
        self,
        alias: str,
        *,
        file: str,
        storage: str | None,
        json: bool,
        timeout: float,
        **options: Any,
    ) -> None:
        """Write the database to a file."""
        check_source(alias, timeout_s=timeout)
        progress = Progress(self.stderr)
        copying = progress.step("Copying")
        database = database_path(alias)
        is_here = storage is None and file != STANDARD_OUTPUT
        target = find_storage(storage) if storage is not None else None
        if target is not None:
            check_free(target, file)
        elif not is_here and sys.stdout.isatty():
            raise CommandRefused(
                "This would write the database to your terminal. Name a file, or add > FILE."
            )
        # SQLite can write to nothing but a file.  TMPDIR says where there is room.
        with nullcontext() if is_here else TemporaryDirectory(prefix="raftctl-") as folder:
            path = Path(file) if folder is None else Path(folder) / database.name
            try:
                index = back_up(database, path, copying)
                if target is not None:
                    sending, checking = progress.step("Sending"), progress.step("Checking")
                    file = put(target, file, path, sending, checking)
            finally:
                progress.end()
            size = path.stat().st_size
            if target is None and not is_here:
                with path.open("rb") as whole:
                    shutil.copyfileobj(whole, sys.stdout.buffer)
                return
        if json:
            self.stdout.write(json_format.dumps({"file": file, "index": index, "bytes": size}))
        else:
            readable = filesizeformat(size).replace("\xa0", " ")
            self.stdout.write(f"{file}: the database as of index {index:,}, {readable}, checked.")

    def handle_restore(
        self,
        alias: str,
        *,
        file: str,
        storage: str | None,
        yes: bool,
        json: bool,
        timeout: float,
        **options: Any,
    ) -> None:
        """Make a file the state of the cluster."""
        progress = Progress(self.stderr)
        try:
            with incoming(alias, timeout_s=timeout) as new:
                with (
                    nullcontext(Path(file))
                    if storage is None
                    else fetched(find_storage(storage), file, progress.step("Fetching the file"))
                ) as source:
                    new.prepare(source, progress.step("Checking the file"))
                progress.end()
                found = changes(database_path(alias), new.path)
                if not json:
                    self.stdout.write(_preview(found))
                if any(change.before for change in found):
                    self._confirm("Replace the database of all nodes by this file?", yes=yes)
                digest, troubles = new.send(
                    progress.step("Reading the file"), progress.step("Sending it to the members")
                )
                progress.end()
                index = new.commit(digest)
        finally:
            progress.end()
        if json:
            tables = [change._asdict() for change in found]
            self.stdout.write(
                json_format.dumps({"index": index, "tables": tables, "away": troubles})
            )
            return
        for trouble in troubles:
            self.stdout.write(f"{trouble}. It will take another member's copy.")
        self.stdout.write(
            f"The database of every node is now that of {file}, from log index {index:,} on. Transactions that "
            "were under way during the change raise TransactionConflict; the application can run them again."
        )

    def handle_adopt(self, alias: str, **options: Any) -> None:
        """A restore into a cluster that has nothing yet."""
        self.handle_restore(alias, **options)
        if not options["json"]:
            self.stdout.write(
                "Next, run the migrations that this database lacks, on any machine: manage.py migrate."
            )

    def handle_verify(self, alias: str, *, json: bool, timeout: float, **options: Any) -> None:
        """Compare the members' databases."""
        index, found = verify(alias, timeout_s=timeout)
        if json:
            members = {each.node: {"differs": each.odd, "trouble": each.trouble} for each in found}
            self.stdout.write(json_format.dumps({"index": index, "members": members}))
        else:
            self.stdout.write(f"As of index {index:,}:")
            for node, odd, trouble in found:
                said = f"differs in {', '.join(odd)}" if odd else trouble or "as the others"
                self.stdout.write(f"  {node}: {said}")
        if wrong := [each.node for each in found if each.odd]:
            raise CommandRefused(
                f"The databases differ, most likely because another program than Django has written to that of "
                f"{' or '.join(wrong)}. To have such a machine copy another member's database, run there: manage.py "
                "raftctl resync."
            )
        if any(each.trouble for each in found):
            raise CommandRefused(
                "Not all members could be compared. See which raftnodes have to be started: manage.py raftctl "
                "status."
            )

    def handle_resync(
        self, alias: str, *, json: bool, yes: bool, timeout: float, **options: Any
    ) -> None:
        """Have this machine take another member's copy."""
        self._confirm(
            "Changes that only this machine's database has will be lost. Copy another member's database?",
            yes=yes,
        )
        index = resync(alias, timeout_s=timeout, patience_s=RESYNC_S)
        if json:
            self.stdout.write(json_format.dumps({"index": index}))
        else:
            self.stdout.write(
                f"This machine has copied another member's database, and serves again at log index {index:,}."
            )

    def handle_recover(
        self, alias: str, *, database: str | None, json: bool, yes: bool, **options: Any
    ) -> None:
        """Go on alone with what this machine has."""
        with stopped_node():
            found = [look(each) for each in ([alias] if database else replicated_aliases())]
            check_others(found)
            others = ", ".join(sorted({name for each in found for name in each.others})) or "none"
            if not json:
                for each in found:
                    self.stdout.write(
                        f"{each.database}: up to entry {each.last_index:,} of term {each.last_term:,}, last written "
                        f"{each.written:%Y-%m-%d %H:%M %Z}."
                    )
                self.stdout.write(
                    f"Other members, which do not answer: {others}. Writes that reached only them will be lost. If the "
                    "disk of one can still be read, run this command there as well before you answer: go on with the "
                    "machine of the latest term, and of several with the one of the last entry."
                )
            self._confirm("Go on with this machine alone?", yes=yes)
            left = [recover(each) for each in found]
        if json:
            shown = [
                {"database": str(each.database), "index": each.last_index, "term": each.last_term}
                for each in found
            ]
            self.stdout.write(json_format.dumps({"recovered": shown}))
            return
        for path in filter(None, left):
            self.stdout.write(f"The old log is now in {path}. Delete it when all is well.")
        self.stdout.write(
            "Now start the raftnode: manage.py raftnode. Other machines can join with an empty DATA_DIR and "
            "without a database file: manage.py raftnode --join."
        )

    def _confirm(self, question: str, *, yes: bool) -> None:
        """Go on only if the operator says so."""
        if yes:
            return
        if not sys.stdin.isatty():
            raise CommandRefused(
                "Nothing was changed. This command cannot ask here: add --yes to go on."
            )
        try:
            answer = input(f"{question} [y/N] ")
        except (EOFError, KeyboardInterrupt):
            answer = ""
            self.stdout.write("")  # The next line is not the question's.
        if answer.strip().lower() not in {"y", "yes"}:
            raise CommandRefused("Nothing was changed.")


def _preview(found: list[TableChange]) -> str:
    """The changes as a table."""
    if not found:
        return "The file has the same rows as the cluster."

    def number(value: int | None) -> str:
        return "-" if value is None else f"{value:,}"

    headings = ["table", "rows now", "then", "added", "removed", "changed"]
    rows = [[change.name, *map(number, change[1:])] for change in found]
    return table(headings, rows, right=set(headings[1:]))
