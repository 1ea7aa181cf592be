"""Django's `migrate`, which holds the migration lock on a replicated database.

A deployment may start it on every machine at once. One command works, and the others wait and then
find nothing left to do.
"""

from __future__ import annotations

import math
import sqlite3
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError
from django.core.management.commands import migrate
from django.db import connections

from raftdjango.client.local_database import not_adopted
from raftdjango.conf import database_folder_problem
from raftdjango.exceptions import ClusterUnavailable, MigrationLockLost, TransactionConflict
from raftdjango.management.migration_lease import migration_lock
from raftdjango.transaction import transaction_mode

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.management.migration_lease import MigrationLease


ATTEMPTS = 3
"""How often a migration is tried if it loses the write lock, as it does when the leader changes."""
LOST = (
    "The migrations reported as OK above are done. The last one was undone, unless it is marked atomic = "
    "False. Run migrate again."
)
FENCED_OFF = (
    "The migrations reported as OK above are done. The last one was undone; if it is marked atomic = False, "
    "the steps before the lock was lost are done. Run migrate again: it does what is left."
)
AGAIN = "\n  Another transaction came first; nothing was written, trying again. It said: {error}"


class Command(migrate.Command):
    """Django's `migrate` command, under the migration lock."""

    lock: MigrationLease | None = None
    _commits: int
    """How many commits this connection had made before the running migration began."""

    def handle(self, *args: Any, **options: Any) -> Any:
        """Take the migration lock and migrate. A command that only shows its plan needs no lock."""
        alias = options["database"]
        replication = getattr(connections[alias], "replication", None)
        file = Path(connections[alias].settings_dict["NAME"])
        if replication is not None and (missing := database_folder_problem(alias, file.absolute())):
            raise CommandError(missing)
        # A file that was not adopted keeps the raftnode from starting, so say that instead of
        # timing out.
        if replication is not None and (told := _not_adopted(file)):
            raise CommandError(told)
        only_looks = options.get("plan") or options.get("check_unapplied")
        if replication is None or (only_looks and not options.get("prune")):  # Django prunes first
            return super().handle(*args, **options)
        began = False
        try:
            with migration_lock(replication, on_wait=self._say_wait) as self.lock:
                began = True
                try:
                    return self._migrate(self.lock.replication, *args, **options)
                finally:
                    self.lock = None
        except TransactionConflict as error:
            raise CommandError(f"{error}\n{LOST}") from error
        except MigrationLockLost as error:
            raise CommandError(f"{error}\n{FENCED_OFF}") from error
        except ClusterUnavailable as error:
            if began:
                raise
            raise CommandError(str(error)) from error

    def _migrate(self, replication: Replication, *args: Any, **options: Any) -> Any:
        """Run Django's command, and again after a conflict in a migration that has
        written nothing."""
        for attempt in range(1, ATTEMPTS + 1):
            self._commits = -1
            try:
                with transaction_mode("IMMEDIATE", options["database"], timeout=math.inf):
                    return super().handle(*args, **options)
            except TransactionConflict as error:
                if attempt == ATTEMPTS or replication.proposer.commits != self._commits:
                    raise
                self.stderr.write(AGAIN.format(error=error))
        raise AssertionError("unreachable")  # pragma: no cover

    def _say_wait(self, holder: str) -> None:
        self.stderr.write(f"{holder} is migrating this database; waiting for it to finish.")

    def migration_progress_callback(self, action: str, *args: Any, **kwargs: Any) -> None:
        """Report progress as Django does, and renew the migration lock before each migration."""
        if self.lock is not None and action in {"apply_start", "unapply_start"}:
            self.lock.renew()
            self._commits = self.lock.replication.proposer.commits
        super().migration_progress_callback(action, *args, **kwargs)


def _not_adopted(file: Path) -> str:
    try:
        return not_adopted(file)
    except sqlite3.Error:
        return ""  # Django will report the unreadable file.
