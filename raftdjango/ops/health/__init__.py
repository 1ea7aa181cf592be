"""Collect the cluster information that `raftctl status` and the admin page display."""
