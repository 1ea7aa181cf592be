"""What nodes and workers say about releases 0.1 and 0.2, beside which this one does not run.

Those releases greet exactly as 0.3 does, so they are known by what they lack. A node sends no
`MemberReport` and no `ClusterFacts`, and has no `health` in its status. A worker names no caller
when it asks for a lock, and is never `patient`.
"""

OLD_LEVEL_MAX = 7
"""The highest level that they know. A cluster above it has no member of these releases."""

OLD_RELEASES = "raftdjango 0.1 or 0.2"
UPGRADE = (
    "Upgrade the cluster to 0.3 first, one machine at a time, or stop all raftnodes and workers "
    "and start them with the new release"
)
OLD_PEER = f"it runs {OLD_RELEASES}, which is too old to run beside this node. {UPGRADE}"
OLD_NODE = (
    f"this machine's raftnode runs {OLD_RELEASES}, which is too old for this worker. {UPGRADE}"
)
OLD_WORKER = (
    f"a worker that runs {OLD_RELEASES} may not write through this raftnode. Restart all workers "
    f"with the raftnode's release. If other machines still run {OLD_RELEASES}: {UPGRADE}"
)
