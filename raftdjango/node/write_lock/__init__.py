"""The cluster-wide write lock and row locks.

* `leader.py` grants the locks.
* `rows.py` is the leader's table of row locks, and the other voters' record of them.
* `node.py` requests locks from the leader on behalf of one machine's application processes.
* `drain.py` lets the holders of locks finish before their raftnode stops.
* `fairness.py` limits how long and how often a slow machine may delay the other machines.

This package performs no I/O, so tests can run the same code without a raftnode.

Locks only determine which transaction waits; data safety does not depend on them. Each entry
records the snapshot on which it is based, and the applier rejects the entry if another write was
committed after that snapshot.
"""
