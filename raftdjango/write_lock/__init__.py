"""The cluster's write lock and its row locks.

* `leader.py` grants the locks, and `rows.py` is the leader's table of row locks.
* `node.py` requests them from the leader on behalf of one machine's workers.
* `fairness.py` says how long, and how often, a slow machine may keep the others waiting.

Nothing here does any input or output, so tests run the same code without a raftnode.

Locks only decide who waits. The data is safe without them, because each entry names the snapshot
that it was made on, and the applier rejects the entry if another write came in between.
"""
