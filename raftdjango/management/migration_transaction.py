"""Commit a migration and its row in `django_migrations` as a single transaction and log entry.

Django writes that row after committing the migration if there is deferred SQL, such as the index
for a new foreign key, and whenever it unapplies a migration. If `migrate` crashed between the two
commits, the migration would be applied but not recorded.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from django.db import transaction

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.migrations import Migration


@contextmanager
def atomic_migration(
    connection: BaseDatabaseWrapper, migration: Migration, *, fake: bool
) -> Iterator[None]:
    """Wrap the execution and recording of one migration in a transaction, where possible."""
    # Django's system checks import the `migrate` command in every other command too.
    from raftdjango.integration.migration_analysis.steps import only_changes_models

    with ExitStack() as stack:

        def begin_transaction_after(run: Callable[..., Any]) -> Callable[..., Any]:
            def wrapper(*args: Any, **kwargs: Any) -> Any:
                state = run(*args, **kwargs)
                stack.enter_context(schema_transaction(connection))
                return state

            return wrapper

        if fake or migration.atomic or only_changes_models(migration):
            stack.enter_context(schema_transaction(connection))
        elif migration.replaces:
            # A squashed migration is recorded as several rows. Write them atomically, because
            # Django would rerun any replaced migration whose row is missing.
            for method in ("apply", "unapply"):
                setattr(migration, method, begin_transaction_after(getattr(migration, method)))
        yield


@contextmanager
def schema_transaction(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Open a transaction with foreign key checks disabled, as the schema editor requires."""
    connection.disable_constraint_checking()
    try:
        with transaction.atomic(connection.alias):
            yield
    finally:
        connection.enable_constraint_checking()
