"""Refuses statements that cannot be replicated, by their kind, before SQLite sees them.

`capture/guard.py` refuses what only shows when SQLite compiles a statement.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture import project_triggers
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import SAVEPOINTS, Kind

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.proposer import Proposer


def refuse_unreplicable(
    statement: UserStatement, django: DjangoState, *, in_transaction: bool
) -> None:
    """Refuse a statement that would bypass replication, or that a replay could not repeat."""
    kind, word = statement.kind, statement.parsed.keyword
    if kind is Kind.UNSUPPORTED:
        way = " Run `manage.py raftctl vacuum` on each machine." if word == "VACUUM" else ""
        raise NotReplicable(
            f"Not replicable: {word} would work on this machine's database file alone.{way}"
        )
    if kind is Kind.TRANSACTION:
        raise NotReplicable(
            f"Not replicable: {word} in SQL would go around replication. "
            "Use django.db.transaction (atomic(), commit(), rollback())."
        )
    if kind in SAVEPOINTS and django.wrapper.autocommit:
        raise NotReplicable(
            "Not replicable: a savepoint outside a transaction would be a transaction of its "
            "own. Use django.db.transaction.atomic()."
        )
    if kind is Kind.PRAGMA and in_transaction and "case_sensitive_like" in statement.sql.lower():
        raise NotReplicable(
            "Not replicable: PRAGMA case_sensitive_like inside a transaction would have other rows found by the "
            "statements before it, should they be run again. Set it outside."
        )


def refuse_early_trigger(statement: UserStatement, proposer: Proposer, *, may_wait: bool) -> None:
    """Refuse to create a trigger or a full-text table before every node supports these."""
    if statement.parsed.name in {"TRIGGER", "VIRTUAL"}:
        if may_wait:
            proposer.await_level(project_triggers.FORMAT_VERSION)
        if proposer.client.format_version() < project_triggers.FORMAT_VERSION:
            raise NotReplicable(
                "Not replicable yet: triggers and full-text tables need all nodes to know them, and one is "
                "of an earlier release or has been down since the upgrade. Upgrade or start "
                "it, then run this again."
            )
