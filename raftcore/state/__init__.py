"""A node's in-memory state. The rules that change it are in `protocol/`.

node                       term, vote, role and timers; holds all the other parts
leader, progress           the state that only a leader has, and its record of each follower
log                        the log, with its tail in memory
terms, membership, writes  the log's terms, its memberships and its unfinished disk writes
apply                      how far the state machine has applied the log
outbox                     outgoing messages
reads                      pending linearizable reads
clock                      cluster time
"""

from raftcore.state.leader import HEARTBEATS_REMEMBERED_MAX, LeaderState, Transfer
from raftcore.state.node import Node, SnapshotInstall

__all__ = ["HEARTBEATS_REMEMBERED_MAX", "LeaderState", "Node", "SnapshotInstall", "Transfer"]
