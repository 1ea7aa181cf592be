"""The cluster's write lock and its row locks: who has them, and who waits.

`leader.py` grants them, `node.py` asks for them on behalf of one machine's workers, and `rows.py` is the
leader's table of row locks.  Nothing here does any input or output, so tests run the same code without a node.

Locks only decide who waits.  The data is safe without them, because an entry names the state that it was made
on and the applier rejects it if another write came in between.
"""
