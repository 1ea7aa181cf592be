"""The texts that other processes parse, and the parsers for what earlier releases have stored.

Do not reword anything in this module, and do not add to it. If a decision needs information from
another process, send a code or a field along with the message.

The other fixed texts are the messages of apply results (see `node/applier/__init__.py`) and the
markers that `raftdjango.celery` stores in `Message.error` or sends to systemd.
"""

from __future__ import annotations

NOTHING_WRITTEN = "Nothing was written: "
"""The prefix of error messages for writes that definitely failed.

`ErrorResponse.reason` determines which exception a client raises. The client only removes this
prefix where it would be misleading, for example because an earlier attempt may have succeeded.
"""

OUTAGE_START_SUFFIX = "stopped answering."
"""The only sign of an outage's start in the audit trails that releases up to 0.5 have written."""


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
