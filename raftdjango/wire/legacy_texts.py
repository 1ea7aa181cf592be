"""The texts that earlier releases parse, and the parsers for what those releases send or store.

Do not reword anything in this module, and do not add to it. If a decision needs information from
another process, send a code or a field along with the message.

The other fixed texts are the messages of apply results (see `applier/__init__.py`) and the markers
that `raftdjango.celery` stores in `Message.error` or sends to systemd.
"""

from __future__ import annotations

# -- Needed for as long as this release can run in a cluster with release 0.5 -------------------

EXPECTED_REJECTION_SUFFIX = "nothing needs to be done."
"""Release 0.5 logs no warning about a rejection whose message ends with this text."""


def is_expected_rejection(message: str) -> bool:
    """Return the value of `is_expected` for an error response that does not have that field."""
    return message.endswith(EXPECTED_REJECTION_SUFFIX)


def corruption_clause(finding: str) -> str:
    """Return the text that release 0.5 searches for to learn that a peer shares its corruption."""
    return f"its database is damaged ({finding})"


def reports_corruption(message: str, finding: str) -> bool:
    """Return whether an error response that has no `finding` field reports the given finding."""
    return corruption_clause(finding) in message


def stuck_entry_prefix(index: int) -> str:
    """Return the prefix by which release 0.5 merges the members' reports of a stuck entry."""
    return f"No member has applied entry {index} yet"


def unreached_prefix(machine: str, peer: str) -> str:
    """Return the prefix by which release 0.5 merges two machines' reports of a broken link."""
    return " and ".join(sorted([machine, peer]))


NOTHING_WRITTEN = "Nothing was written: "
"""The prefix of error messages for writes that definitely failed.

`ErrorResponse.reason` determines which exception a client raises. The client only removes this
prefix where it would be misleading, for example because an earlier attempt may have succeeded.
"""

# -- Needed for stored data ---------------------------------------------------------------------

OUTAGE_START_SUFFIX = "stopped answering."
"""The suffix by which releases up to 0.5 recognize the start of an outage in the audit trail."""


def is_outage_start(text: str) -> bool:
    """Return whether an `outage` event whose key has no state marks the start of the outage."""
    return text.endswith(OUTAGE_START_SUFFIX)


REJECTED_ENTRY_PREFIX = "Nothing was written"
"""The prefix of the apply result's message for an entry that the cluster has rejected.

All nodes must store identical apply results, so a code would require a new format version.
"""


def is_rejected_entry(message: str) -> bool:
    """Return whether an apply result's message says that the cluster has rejected the entry."""
    return message.startswith(REJECTED_ENTRY_PREFIX)


FORK_REASONS_IN_0_3 = ("its cluster was recovered", "its cluster has gone back to an earlier state")
"""The values of `differs` that imply `has_forked` in a divergence marker of release 0.3."""
