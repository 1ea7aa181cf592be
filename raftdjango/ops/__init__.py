"""The database as one ordinary file: out of the cluster, and in.

For a management process beside a running raftnode.  What an ordinary file lacks of a cluster's, and the
other way round, is known in `ordinary`.
"""
