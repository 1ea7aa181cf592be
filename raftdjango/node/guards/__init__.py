"""Guards against accidents that break Raft's assumptions about a node's identity.

Raft assumes that each member exists once, belongs to one cluster, and never forgets what it has
stored. Operators can break each assumption, and `docs/internals/guards.md` explains what happens then.

    copied_disks.py     A cloned disk: two machines have the identity of one member.
    other_clusters.py   Split brain: the machines in `NODES` have formed two clusters.
    precedence.py       The rule that decides which of those two clusters stays in service.
    lost_writes.py      Disks were rolled back, and the cluster has lost committed entries.
    history.py          The record of committed terms with which such a loss is detected.

The findings of `cloned_disks.py` are stored by `raftdjango/data_dir/known_addresses.py`, where `link/`
checks them before every call.

This package is below `raft/`, which keeps the history up to date. The guards that run in an open
group therefore know its state only as a `member_context.MemberContext`.
"""
