"""The raftnode: the process on each machine that stores the log and commits to the database.

Start reading at `process.py`, which runs one `LifeCycle` (`life_cycle.py`) for each replicated
database. The steps of the life cycle are implemented in `member.py`, which builds a `Group`
(`group.py`) each time the database is opened, and in `replica/life_cycle.py`. The subpackages are
layers, and each may import only the layers listed below it:

    replica/     following a source, feeding replicas, relaying their requests, the replica tree
    app_socket/  requests from this machine's application processes
    expiry/      removing old log entries and other copies of deleted data
    status/      readiness, health, reports, application activity and the audit trail
    archiving/   the feed of applied entries and their results, and writing it to the archive
    members/     forming and joining a cluster, and healing from other members
    raft/        the write path: the loop around the Raft core, proposals, reads, stuck entries
    guards/      protection against cloned disks, split brain and rolled-back disks
    database/    the local database: applying entries, corruption, comparisons, snapshots
    link/        messages and calls between nodes, and the HTTP server
    write_lock/  the rules of the write lock and of row locks, without any I/O
    applier/     the state machine, which applies an entry to a SQLite file

The last two also run in a project's tests, which have no raftnode. The other layers build on
`context.py`, `problems/`, `removals.py`, `tasks.py` and `wakeups.py`.
"""
