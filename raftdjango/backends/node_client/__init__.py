"""The client that an application process uses to communicate with its local raftnode.

The database backend commits through the `NodeClient` protocol in `interface.py`. `SocketClient` in
`socket.py` implements that protocol over a Unix socket.
"""

from raftdjango.backends.node_client.ids import proposal_ids
from raftdjango.backends.node_client.interface import INTERRUPTED, LockedOut, NodeClient, Outcome

__all__ = [
    "INTERRUPTED",
    "LockedOut",
    "NodeClient",
    "Outcome",
    "proposal_ids",
]
