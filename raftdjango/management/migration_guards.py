"""`migrate --guarded`: a deploy's checks, for sites that are deployed with other tools."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from django.core.management import CommandError
from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import main_alias, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.hosting.cutover.migrating import catch_up
from raftdjango.hosting.earlier_site import check_is_restored
from raftdjango.integration.checks.pending_migrations import find_hazards
from raftdjango.integration.migration_analysis.databases import migrated_aliases, read_states
from raftdjango.integration.migration_analysis.reports import MigrationProblem
from raftdjango.integration.migration_lease import migration_lock
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@contextmanager
def guarded(warn: Callable[[str], None]) -> Iterator[None]:
    """Raise `CommandError` if migrating is unsafe. Otherwise, hold the main migration lock.

    Without the lock, a machine could see another machine's first migrations of a new site, and
    conclude that the remaining migrations would break running code.
    """

    def report_holder(holder: str) -> None:
        warn(f"{holder} is migrating the site. Waiting for it to finish.")

    with ExitStack() as stack:
        try:
            catch_up([main_alias()])
            # This check needs no lock, so a container that repeats it cannot obstruct a restore.
            check_is_restored()
            replication = replication_of(connections[main_alias()])
            lock = migration_lock(replication, on_wait=report_holder, must_release=True)
            stack.enter_context(lock)
            _check_running_code()
        except (OperationAborted, MigrationProblem, ReplicationError) as error:
            raise CommandError(f"Nothing was migrated. {error}") from None
        yield


def _check_running_code() -> None:
    states = read_states(migrated_aliases(replicated_aliases()), tables=())
    # A database without migrations may be new, and the raftnodes may not serve it yet.
    catch_up(alias for alias, state in states.items() if state["applied"])
    if hazards := find_hazards():
        listing = "".join(f"  {name}: {hazard}\n" for name, hazard in hazards.items())
        raise OperationAborted(
            f"These migrations may break the code that is running:\n{listing}Stop the web servers "
            "and workers on all machines, but not the raftnodes. Then "
            f"{instruction('manage', 'migrate')} without --guarded, repeat it with --database for "
            "any other database that you migrate, and start the new code. To avoid the pause, see "
            f"'{help_command('ref/sql/migrations-that-running-code-tolerates')}'."
        )
