"""The client through which a worker talks to the raftnode on its machine.

`NodeClient` in `interface.py` is what the database backend commits through. `SocketClient` in
`socket.py` implements it over a Unix socket.
"""

from raftdjango.client.ids import proposal_ids
from raftdjango.client.interface import INTERRUPTED, LockedOut, NodeClient, Outcome

__all__ = [
    "INTERRUPTED",
    "LockedOut",
    "NodeClient",
    "Outcome",
    "proposal_ids",
]
