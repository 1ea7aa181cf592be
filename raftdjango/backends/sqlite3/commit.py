"""Earlier names, until their last users have switched to `proposer.py` and `verdicts.py`."""

from typing import Any

from raftdjango.backends.sqlite3.verdicts import raise_verdict

__all__ = ["propose_body", "raise_verdict"]


def propose_body(replication: Any, body: Any) -> Any:
    """See `Proposer.propose`."""
    return replication.proposer.propose(body)
