"""The raftnode: the one process on each machine that keeps the log and commits to the database.

Start reading at `process.py`, which runs one `life_cycle.py` for each replicated database. Its steps
are in `member.py`, which builds a `group.py` at each opening, and in `replica/node.py`. From there
on the folders are layers, and each imports only those after it:

    replica/     following a source, feeding and relaying for replicas, and their tree
    workers/     requests from this machine's workers
    status/      readiness, health, reports, the workers' activity and the audit trail
    archiving/   applied entries with their verdicts, and writing them to the archive
    members/     forming and joining a cluster, and healing from its other members
    raft/        the write path: the loop around the Raft core, proposals, reads, stuck entries
    guards/      protection against cloned disks, split brain and rolled-back disks
    database/    the local database: applying, damage, comparing, copies
    link/        messages and calls between nodes, and the HTTP server

All parts plug into `context.py`, `problems/` and `tasks.py`.
"""
