"""The raftnode: the one process on each machine that keeps the log and commits to the database.

Start reading at `process.py`, which runs one `Group` (`group.py`) for each replicated database.

    startup.py       opens a group from disk, after the checks of `startup_checks.py`
    interpreter.py   the Python process around the node
    on_demand.py     the node that starts by itself, after the checks of `sole_member.py`
    resources.py     temporary files and the limit of open files
    worker_socket/   requests from this machine's workers
    proposals/       a write on its way to the leader's log
    raft/            the loop around the Raft core, the log writer, the applier's thread, reads
    transport/       connections to other nodes; `peer_inbox.py` dispatches what arrives
    http/            the HTTP server
    bootstrap/       how the first nodes form a cluster
    members/         joining and leaving, and the cluster's level
    snapshots/       copies of the whole database, sent to and received from other nodes
    verify/          comparing the members' databases
    stuck/           rejecting an entry that no member can apply
    health/          faults, free space, readiness and status
"""
