"""Guards against accidents that violate Raft's assumptions about a node's identity and storage.

Raft assumes that each member is unique, belongs to one cluster, and never loses data that it has
stored. An operator can violate each of these assumptions by mistake. `docs/internals/guards.md`
describes the consequences.

    cloned_disks.py    detects a cloned disk, which gives two machines the same identity
    split_brain.py     detects that the machines in `NODES` have formed two clusters
    precedence.py      decides which of the two clusters stays in service
    lost_writes.py     detects that the cluster has lost committed entries after a disk rollback
    history.py         records the committed terms that are needed to detect lost writes

`cloned_disks.py` stores its results through `raftdjango/formats/data_dir/known_addresses.py`, and
`link/` checks those results before every call.

This package must not import `raft/`, which is a higher layer and keeps the history up to date.
Guards that run in an open group therefore access its state through `member_context.MemberContext`.
"""
