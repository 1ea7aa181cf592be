"""Reject the kinds of statements that cannot be replicated, before they reach SQLite.

Problems that only become apparent when SQLite compiles a statement are detected by
`capture/guard.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture import project_triggers
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.classify import SAVEPOINT_KINDS, StatementKind
from raftdjango.formats.sql.tokenizer import tokenize
from raftdjango.utils.advice import EACH, instruction

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.proposer import Proposer


def check_replicable(
    statement: UserStatement, django: DjangoState, *, in_transaction: bool
) -> None:
    """Raise `NotReplicable` if the statement would bypass replication or break a replay."""
    kind = statement.kind
    keyword = statement.parsed.keyword
    if kind is StatementKind.UNSUPPORTED:
        raise NotReplicable(_describe_unsupported(statement, django.alias))
    if kind is StatementKind.TRANSACTION:
        raise NotReplicable(
            f"{keyword} cannot be executed as raw SQL, because it would bypass replication. Use "
            "atomic(), commit() or rollback() from django.db.transaction instead."
        )
    if kind in SAVEPOINT_KINDS and django.wrapper.autocommit:
        raise NotReplicable(
            "Savepoints are not supported outside a transaction on a replicated database, because "
            "they would start a transaction implicitly. Use django.db.transaction.atomic() instead."
        )
    if (
        kind is StatementKind.PRAGMA
        and in_transaction
        and "case_sensitive_like" in statement.sql.lower()
    ):
        raise NotReplicable(
            "PRAGMA case_sensitive_like cannot be set inside a transaction, because earlier "
            "statements could match different rows if the transaction is replayed. Set it outside "
            "the transaction."
        )


def _describe_unsupported(statement: UserStatement, alias: str) -> str:
    keyword = statement.parsed.keyword
    if keyword == "VACUUM" and any(token.symbol == "INTO" for token in tokenize(statement.sql)):
        return (
            "VACUUM INTO is not supported on a replicated database, because the copy would "
            "contain this node's replication state. To copy the data to an ordinary SQLite file, "
            f"{instruction('backup', 'FILE', '--database', alias)}."
        )
    message = (
        f"{keyword} is not supported on a replicated database, because it would affect only this "
        "machine's database file."
    )
    if keyword == "VACUUM":
        message += f" Instead, {instruction('vacuum', node=EACH)}."
    return message


def check_triggers_supported(
    statement: UserStatement, proposer: Proposer, *, may_wait: bool
) -> None:
    """Reject creating a trigger or full-text table unless all nodes support these features."""
    if statement.parsed.name not in {"TRIGGER", "VIRTUAL"}:
        return
    if may_wait:
        proposer.wait_for_format_version(project_triggers.FORMAT_VERSION)
    if proposer.client.format_version() < project_triggers.FORMAT_VERSION:
        raise NotReplicable(
            "Triggers and full-text tables cannot be created until all nodes support them. At "
            "least one node is running an earlier release or has been down since the upgrade. "
            "Upgrade or start that node, then try again."
        )
